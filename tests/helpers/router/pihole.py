"""The options with which dnsmasq plays Pi-hole 6, which is built on dnsmasq, but has no package."""

BLOCKED = "ads.good.test"

HABITS = (
    # For an hour, it serves an expired answer with the Extended DNS Error 3, and renews it only afterwards.
    "--use-stale-cache=3600",
    # A name on a blocklist has the addresses 0.0.0.0 and ::.
    f"--address=/{BLOCKED}/#",
)
