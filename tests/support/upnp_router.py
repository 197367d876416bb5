"""A minimal UPnP Internet Gateway Device, which maps ports with nftables.

    python tests/support/upnp_router.py ADDRESS OUTSIDE

It runs in a virtual router's network namespace, and answers at the router's LAN ADDRESS.
"""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

GROUP, PORT = "239.255.255.250", 1900
DEVICE = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
SERVICE = "urn:schemas-upnp-org:service:WANIPConnection:1"
DESCRIPTION = f"""<?xml version="1.0"?>
<root xmlns="urn:schemas-upnp-org:device-1-0"><device><deviceType>{DEVICE}</deviceType>
<serviceList><service><serviceType>{SERVICE}</serviceType><serviceId>wan</serviceId>
<controlURL>/control</controlURL><eventSubURL>/events</eventSubURL><SCPDURL>/scpd</SCPDURL>
</service></serviceList></device></root>"""
ANSWER = """<?xml version="1.0"?>
<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>
<u:{0}Response xmlns:u="{1}">{2}</u:{0}Response></s:Body></s:Envelope>"""


def nft(action: str, element: str) -> None:
    subprocess.run(
        ["nft", action, "element", "ip", "nat", "mapped", f"{{ {element} }}"], check=True
    )


class Control(BaseHTTPRequestHandler):
    """Serves the device description, and executes port mapping requests."""

    outside = ""

    def do_GET(self) -> None:
        self._answer(DESCRIPTION)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        value = dict(re.findall(r"<New(\w+)[^>]*>([^<]*)</New", body))
        action = self.headers["SOAPAction"].strip('"').rpartition("#")[2]
        result = ""
        match action:
            case "GetStatusInfo":
                result = (
                    "<NewConnectionStatus>Connected</NewConnectionStatus><NewUptime>9</NewUptime>"
                )
            case "GetExternalIPAddress":
                result = f"<NewExternalIPAddress>{self.outside}</NewExternalIPAddress>"
            case "AddPortMapping":
                to = f"{value['InternalClient']} . {value['InternalPort']}"
                nft("add", f"{value['ExternalPort']} : {to}")
            case "DeletePortMapping":
                nft("delete", value["ExternalPort"])
        self._answer(ANSWER.format(action, SERVICE, result))

    def _answer(self, text: str) -> None:
        data = text.encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/xml")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def main(address: str, outside: str) -> None:
    Control.outside = outside
    http = HTTPServer((address, 0), Control)
    threading.Thread(target=http.serve_forever, daemon=True).start()
    found = f"HTTP/1.1 200 OK\r\nST: {DEVICE}\r\nUSN: uuid:router::{DEVICE}\r\n" + (
        f"LOCATION: http://{address}:{http.server_port}/\r\n\r\n"
    )
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        asked.bind((GROUP, PORT))
        here = socket.inet_aton(GROUP) + socket.inet_aton(address)
        asked.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, here)
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        while True:
            message, who = asked.recvfrom(2048)
            if DEVICE.encode() in message:
                asked.sendto(found.encode(), who)


if __name__ == "__main__":
    main(*sys.argv[1:])
