"""Watch a page in Chromium through a proxy with a path prefix, as that of Open OnDemand.

Usage: proxied_browser URL. It prints each new state with its reason, and "drawn" after the last.
"""

import http.client
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from tests.support.pages import browser

PAGE = urlsplit(sys.argv[1])
PREFIX = f"/node/login/{PAGE.port}"
STATE = "['state', 'why'].map((id) => document.getElementById(id).textContent)"


class Proxy(BaseHTTPRequestHandler):
    def do_GET(self):
        if not self.path.startswith(PREFIX):
            self.send_error(404)
            return
        with closing(http.client.HTTPConnection(PAGE.netloc)) as connection:
            connection.request("GET", self.path, headers={"Host": "portal.example"})
            response = connection.getresponse()
            self.send_response_only(response.status)
            for header in response.getheaders():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(response.read())


with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy, browser() as chromium:
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    tab = chromium.new_page()
    tab.goto(f"http://127.0.0.1:{proxy.server_port}{PREFIX}{PAGE.path.rstrip('/')}")
    shown = ""
    while shown not in ("ended", "failed"):
        tab.wait_for_timeout(200)
        tab.wait_for_load_state()
        state, why = tab.locator("body").evaluate(f"() => {STATE}")
        if state != shown:
            shown = state
            print(state, why, flush=True)
    tab.locator("#learning canvas").first.wait_for()
    print("drawn", flush=True)
