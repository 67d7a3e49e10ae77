"""`dnsproxy` with short waits: SPACING seconds stand for five minutes.

With $HOLD, the record of each host STEP.example.de stays at that step of its round until SIGCONT.
"""

import asyncio
import os
import signal
from functools import partial

import aiohttp

from dnsproxy.cli.root import main
from dnsproxy.dyndns import calls, detect, plan, record, verification
from dnsproxy.kubernetes.api import client, lease
from dnsproxy.kubernetes.dyndns import controller, detection

SPACING = 6.0
STEPS = "detected", "noting", "noted", "connected", "answered", "settled"


def hold_each_step():
    thawed = asyncio.Event()
    signal.signal(signal.SIGCONT, lambda *_: thawed.set())

    def hold(step, owner, method, *, before=False, when=lambda *_: True):
        original = getattr(owner, method)

        async def held(*arguments, **options):
            ours = asyncio.current_task().get_name() == f"dyndns {step}.example.de"
            if not ours or not when(*arguments):
                return await original(*arguments, **options)
            result = None if before else await original(*arguments, **options)
            print(f"held at {step}", flush=True)
            await thawed.wait()
            return await original(*arguments, **options) if before else result

        setattr(owner, method, held)

    hold("detected", calls.Calls, "find")
    hold("noting", client.Client, "request", before=True, when=lambda _, method, *rest: method == "PATCH")
    hold("noted", calls.Calls, "publish", before=True)
    hold("connected", aiohttp.TCPConnector, "connect", when=lambda _, request: "myip" in request.url.query)
    hold("answered", calls.Calls, "publish")
    hold("settled", record.Record, "_store", when=lambda stored: stored.view.state.accepted)


if __name__ == "__main__":
    plan.SPACING, record.TURN, controller.SECRET_POLL, detection.KEPT = SPACING, 0.05, 0.5, 1
    verification.SHORT_PAUSE, verification.LONG_PAUSE, verification.MISMATCH_AFTER = 1, 3, 3
    lease.DURATION, lease.VALID, lease.RETRY = 5, 4.5, 0.3
    controller.Detector = partial(detect.Detector, kept=1)
    if "HOLD" in os.environ:
        hold_each_step()
    main()
