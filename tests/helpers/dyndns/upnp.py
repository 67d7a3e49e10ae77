"""The replies of a router that tells its public address by UPnP."""

from helpers.dyndns.web_server import reply

IP1, PPP1 = (f"urn:schemas-upnp-org:service:{name}" for name in ("WANIPConnection:1", "WANPPPConnection:1"))


def soap(action, **values):
    inside = "".join(f"<{name}>{value}</{name}>" for name, value in values.items())
    return reply(
        200,
        '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>'
        f'<u:{action}Response xmlns:u="{IP1}">{inside}</u:{action}Response></s:Body></s:Envelope>',
    )


def address(text):
    return soap("GetExternalIPAddress", NewExternalIPAddress=text)
