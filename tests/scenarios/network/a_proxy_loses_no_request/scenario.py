"""The guides' Caddy and provider recipe, with clients that never retry, through updates, drains, reboots and a removal."""

import base64
import re
import socket
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import manifests
import services
import tunnels
from guests.caddy import CaddyVm
from image import put
from network import run
from services import FLOATING, Client, Holders, request

PUBLIC, KEPT, RIG = "203.0.113.10", "192.168.1.81", "192.168.1.254"
LOGIN = "#ws+user:password"
CHAPTER = Path(manifests.__file__).parents[2] / "docs/manual/services.md"
RESPOND = 'respond "{$INSTANCE} answers"'

time_limit(420)
hosts = [alpha, beta, gamma]


def excerpt(start):
    """Returns the Nix string that follows `start` in the chapter on services."""
    return re.search(f"{start} ''\n(.*?)''", CHAPTER.read_text(), re.DOTALL)[1]


class Robot(BaseHTTPRequestHandler):
    """A mock of Hetzner's API for failover addresses."""

    active = None
    seconds = 0
    is_locked = False
    allows_reads = True
    failed_logins = 0
    switches = ()

    def do_GET(self):
        if not self.is_logged_in():
            return self.respond(401, "UNAUTHORIZED")
        return self.respond(200) if Robot.allows_reads else self.respond(403, "RATE_LIMIT_EXCEEDED")

    def do_POST(self):
        server = self.rfile.read(int(self.headers["Content-Length"])).decode().removeprefix("active_server_ip=")
        if not self.is_logged_in():
            return self.respond(401, "UNAUTHORIZED")
        if Robot.is_locked:
            return self.respond(409, "FAILOVER_LOCKED")
        if server == Robot.active:
            return self.respond(409, "FAILOVER_ALREADY_ROUTED")
        threading.Event().wait(Robot.seconds)
        began = time.monotonic()
        run("ip", "route", "replace", PUBLIC, "via", server)
        Robot.active, Robot.switches = server, (*Robot.switches, (began, time.monotonic()))
        return self.respond(200)

    def is_logged_in(self):
        is_known = self.headers["Authorization"] == "Basic " + base64.b64encode(LOGIN.encode()).decode()
        Robot.failed_logins += not is_known
        return is_known and self.path == f"/failover/{PUBLIC}"

    def respond(self, code, error=None):
        body = {"error": {"status": code, "code": error}} if error else {"failover": {"active_server_ip": Robot.active}}
        # A holder abandons its call when the address is assigned again, as it is when only two servers remain.
        with suppress(ConnectionError):
            self.send_response(code)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


def wait_until_settled():
    wait_for("the cluster", lambda: status(alpha), lambda seen: seen["healthy"] and not seen["updates"]
             and not seen["reboots"] and [vm["state"] for vm in seen["vms"]] == ["running"] * 7)


def response_if_open(address):
    with suppress(ConnectionRefusedError):
        return request(address, 80)


def wait_for_removal():
    wait_for("the removal", lambda: status(alpha)["nodes"], lambda nodes: len(nodes) == 2, timeout=2 * MAX_WAIT)


def update(*names):
    wanted["vms"] |= {name: vms[name].new_version() for name in names}
    apply(alpha, wanted)


@contextmanager
def without_losses(wait=wait_until_settled):
    clients = [Client(address, 80, 0.05) for address in (FLOATING, PUBLIC)]
    for client in clients:
        client.start()
    yield
    wait()
    for client in clients:
        client.end()
    print(f"    {[(client.succeeded, len(client.lost)) for client in clients]} succeeded and lost", flush=True)
    assert all(client.succeeded for client in clients) and not clients[0].lost, clients[0].lost
    # The provider's switch itself ends a request that is open at that instant.
    for start, end in clients[1].lost:
        assert any(start < ended and began < end for began, ended in Robot.switches), (clients[1].lost, Robot.switches)


@contextmanager
def open_request():
    """Yields the replica of `site` that has the request, which must have left its service at the end of the block."""
    instance = request(KEPT, 80).split()[-2]
    with socket.create_connection((KEPT, 80), MAX_WAIT) as connection:
        yield instance
        assert "answers" in request(KEPT, 80), "new clients do not wait for the open request"
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert f"{instance} answers" in connection.makefile().read()
    wait_until_settled()


def routed_host():
    return hosts[int(Robot.active.rpartition(".")[2]) - 1]


def power_on_again(host):
    host.wait_for_shutdown(3 * MAX_WAIT)
    host.start()


with subtest("the proxy serves a LAN's address and a provider's"):
    tunnels.prepare(hosts)
    services.prepare(hosts)
    manifests.remove(hosts)
    network.attach_rig()
    network.router = lambda host, _: run("ip", "-n", host, "route", "add", "default", "via", RIG)
    threading.Thread(target=ThreadingHTTPServer((RIG, 81), Robot).serve_forever, daemon=True).start()
    recipe = re.sub(r"PATH=.*", "PATH=/usr/bin", excerpt('writeShellScript "route"'))
    recipe = recipe.replace("https://robot-ws.your-server.de", f"http://{RIG}:81")
    for host in hosts:
        put(host.root / "opt/route", "#!/bin/bash\n" + recipe.replace("198.51.100.1", f"192.168.1.{host.number}"), 0o555)
        put(host.root / "etc/robot-login", f'user = "{LOGIN}"\n', 0o400)
    vms = {"proxy": CaddyVm(hosts, "proxy", 2, excerpt('app.example.org".extraConfig =')),
           "app": CaddyVm(hosts, "app", 3, RESPOND), "site": CaddyVm(hosts, "site", 2, RESPOND)}
    holders = [Holders(hosts, address) for address in (FLOATING, PUBLIC, KEPT)]

    start_all()
    wait_for_cluster(hosts)
    ports = [{"address": address, "port": 80, "guestPort": 80} for address in (FLOATING, PUBLIC, KEPT)]
    wanted = manifest(alpha) | {"privateNetworks": {"backend": {"subnet": "10.80.0.0/24"}}, "vms": {}, "services": {
        "proxy": {"network": "backend", "publish": ports[:2]},
        "app": {"network": "backend", "internal": True},
        "site": {"network": "backend", "publish": ports[2:], "keepClientAddress": True, "leaveSeconds": 300},
    }}
    update(*vms)
    wait_until_settled()
    # The holder's network service learns of the first ready replica a moment after the leader does.
    wait_for("the first response", lambda: response_if_open(PUBLIC), bool)
    assert "app-" in request(PUBLIC, 80)

with subtest("the recipe tries a wrong login only once, and accepts an existing route that it may not read"):
    def run_recipe(login):
        return routed_host().execute(f"""echo 'user = "{login}"' > /root/login
                                         CREDENTIALS_DIRECTORY=/root BLIXARD_ADDRESS={PUBLIC} /opt/route""")[0]

    assert [run_recipe("user:wrong"), Robot.failed_logins] == [77, 1]
    Robot.allows_reads = False
    assert run_recipe(LOGIN) == 0
    Robot.allows_reads = True

with subtest("the proxy stops using a replica that is unready"):
    def responses():
        return str([request(FLOATING, 80) for _ in range(30)])

    wait_for("a response of app-0", responses, lambda text: "app-0" in text)
    host = named(hosts, wait_for_state(alpha, "app-0", "running")["node"])
    host.succeed("rm /run/guest-app-0/ready")
    wait_for_state(alpha, "app-0", "unready")
    wait_for("the hosts to apply that", responses, lambda text: "app-0" not in text, timeout=10)
    assert re.findall(r"app-\d", responses()).count("app-0") == 0
    host.succeed("touch /run/guest-app-0/ready")
    wait_until_settled()

with subtest("an update waits for an open request and no longer, and is no problem meanwhile"), open_request() as instance:
    update("site")
    assert "leaving its service" in wait_for_state(alpha, instance, "stopping")["reason"]
    assert "answers" in request(KEPT, 80)
    assert not status(alpha)["problems"]

with subtest("so does a drain"):
    (name,) = holders[2].now()
    with open_request() as instance:
        alpha.succeed(f"blixard node drain {name} --yes --no-wait")
        wait_for("the reason", lambda: wait_for_state(alpha, instance, "stopping")["reason"],
                 lambda reason: "waiting for open connections" in reason)
    alpha.succeed(f"blixard node drain {name} --yes", f"blixard node uncordon {name}", timeout=MAX_WAIT)

with subtest("a rolling update loses no request"), without_losses():
    update("proxy", "app")

with subtest("a provider's error fails a drain and halts a rolling reboot, and the host keeps serving"), without_losses():
    Robot.is_locked, host = True, routed_host()
    error = alpha.fail(f"blixard node drain {host.name} --yes 2>&1", timeout=MAX_WAIT)
    assert f"cannot get {PUBLIC} from its provider: the program has exited with status 1" in error, error
    alpha.succeed(f"blixard node reboot {host.name} --yes")
    halted = wait_for("the halt", lambda: status(alpha)["reboots"], lambda reboots: reboots["halted"])
    assert "from its provider" in halted["reason"]
    alpha.succeed("blixard rollout end")
    Robot.is_locked = False
    alpha.wait_until_succeeds(f"blixard node drain {host.name} --yes", timeout=2 * MAX_WAIT)
    assert routed_host() is not host
    alpha.succeed(f"blixard node uncordon {host.name}")

with subtest("a rolling reboot behind a slow provider that refuses reads loses no request"), without_losses():
    Robot.seconds = 20
    Robot.allows_reads = False
    threads = [threading.Thread(target=power_on_again, args=[host], daemon=True) for host in hosts]
    for thread in threads:
        thread.start()
    alpha.succeed("blixard rollout reboot --yes")
    for thread in threads:
        thread.join()
    wait_for_cluster(hosts)

with subtest("a host is removed only once its provider has switched"), without_losses(wait_for_removal):
    Robot.seconds = 3
    Robot.allows_reads = True
    if routed_host() is alpha:
        alpha.succeed("blixard node drain alpha --yes", "blixard node uncordon alpha", timeout=2 * MAX_WAIT)
    wait_until_settled()
    Robot.is_locked, host = True, routed_host()
    error = alpha.fail(f"blixard node remove {host.name} --yes 2>&1", timeout=2 * MAX_WAIT)
    assert f"cannot get {PUBLIC} from its provider" in error, error
    assert f"keep {host.name} running" in str(status(alpha)["problems"])
    host.succeed("systemctl stop blixard")
    wait_for("the absence", lambda: row(status(alpha)["nodes"], "name", host.name), lambda node: not node["alive"])
    assert row(status(alpha)["nodes"], "name", host.name)["held"] == 1, "the host forwards without its agent"
    host.succeed("systemctl start --no-block blixard")
    Robot.is_locked = False
assert routed_host() is not host

for holder in holders:
    holder.check()
