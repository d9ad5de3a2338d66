"""A real Prometheus scrapes the hosts and evaluates the dashboard and the alerts. A collector gets one trace of a move."""

import subprocess
import urllib.parse

from install import TARGET, TESTS

hosts = [alpha, beta, gamma]
TOOLS = {"PATH": f"{TARGET.resolve()}/prometheus/usr/bin:{os.environ['PATH']}"}
MONITORING = TESTS.parent / "modules/monitoring"
TRACED = "BLIXARD_TRACES=http://192.168.1.254:4317 blixard"


def query(expression):
    """The value of each series, by its labels."""
    url = "http://192.168.1.254:9090/api/v1/query?" + urllib.parse.urlencode({"query": expression})
    said = json.loads(alpha.succeed(f"curl --silent '{url}'"))
    assert said["status"] == "success", (expression, said)
    return {" ".join(one["metric"].values()): float(one["value"][1]) for one in said["data"]["result"]}


def health(host):
    return host.execute("curl --silent --write-out '%{http_code}' http://localhost:7422/health")[1]


def spans():
    return [json.loads(line) for line in (scratch / "spans").read_text().split("\n")[:-1]]


with subtest("Prometheus scrapes each host"):
    start_all()
    network.attach_rig()
    job = {"job_name": "blixard", "static_configs": [{"targets": [f"192.168.1.{number}:7422" for number in [1, 2, 3]]}]}
    (scratch / "prometheus.yml").write_text(json.dumps({
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")],
        "scrape_configs": [job],
    }))
    subprocess.Popen(["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=series", "--log.level=error"],
                     cwd=scratch, env=TOOLS)
    with (scratch / "spans").open("w") as kept:
        collector = subprocess.Popen([TARGET / "python/bin/python", TESTS / "rig/external/trace_collector.py", "4317"],
                                     stdout=kept)
    wait_for_cluster(hosts)
    first = wait_for_vm(hosts, "web-0")
    alpha.wait_until_succeeds("curl --silent --fail http://192.168.1.254:9090/-/ready && nc -z 192.168.1.254 4317")
    wait_for("whole scrapes", lambda: query("sum(blixard_agent_scrape_whole)"), lambda seen: seen == {"": 3})
    assert [health(host) for host in hosts] == ["ok\n200"] * 3

with subtest("a VM's metrics match its control group and its tap"):
    def of_web(metric):
        return query(f'sum(blixard_vm_{metric}{{vm="web", replica="0", host="{first.name}"}})').get("", 0)

    def of_unit(name):
        return int(first.get_unit_property(unit(first, "web-0"), name))

    def of_hypervisor():
        """Returns the CPU time in seconds. The control group also includes the launcher's other processes."""
        return sum(map(int, first.succeed(f"cut -d' ' -f14,15 /proc/{of_unit('MainPID')}/stat").split())) / 100

    used = of_hypervisor()
    seen = wait_for("its processor time", lambda: of_web("cpu_seconds_total"), lambda seen: seen >= used)
    assert 0 < seen < of_hypervisor() + 2
    assert 0.5 < of_web("memory_bytes") / of_unit("MemoryCurrent") < 2
    received = of_web("network_received_bytes_total")
    alpha.succeed(f"ping -c 1 -s 50000 {address('web-0')}")
    wait_for("its traffic", lambda: of_web("network_received_bytes_total"), lambda seen: seen >= received + 50000)

with subtest("each panel of the dashboard has data"):
    # No backup or standby exists here, and the rig's hosts have no IO controller.
    without = ["VMs: age of the last backup", "VMs: disk I/O",
               "Standbys: in sync", "Standbys: left to copy", "Standbys: writes wait"]
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            # Grafana's rate window is four times this, or one minute without it: too short for the default scrape interval.
            assert "$__rate_interval" not in target["expr"] or target.get("interval") == "1m", panel["title"]
            expression = target["expr"].replace("$job", "blixard").replace("$vm", ".*").replace("$__rate_interval", "1m")
            wait_for(panel["title"], lambda: query(expression), lambda seen: seen or panel["title"] in without)

with subtest("a move is one trace, from the command line to the units on two other hosts"):
    [asker, second] = [host for host in hosts if host is not first]
    asker.succeed(f"{TRACED} vm move web-0 --to {second.name}", timeout=MAX_WAIT)
    wanted = {
        "blixard vm move": (asker.name, None),
        "Move": (asker.name, "blixard vm move"),
        "commit": (asker.name, "Move"),
        "stop unit": (first.name, "Move"),
        "start unit": (second.name, "Move"),
    }
    seen = wait_for("all spans", spans, lambda seen: wanted.keys() <= {span["name"] for span in seen})
    assert len({span["trace"] for span in seen}) == 1, seen
    tree = {span["name"]: (span["host.name"], row(seen, "id", span["parent"]).get("name")) for span in seen}
    assert {name: tree[name] for name in wanted} == wanted, tree
    asker.fail(f"{TRACED} vm stop nobody")
    assert "nobody" in row(spans(), "name", "blixard vm stop")["error"]

with subtest("an unreachable collector fails no command"):
    collector.kill()
    collector.wait()
    assert "warning: BLIXARD_TRACES" in asker.succeed(f"{TRACED} node ls 2>&1")

with subtest("alerts fire for a VM that is down and for a lost server, and the health check fails without a quorum"):
    runner = manifest(alpha)["vms"]["web"]["runners"][0]
    alpha.succeed(f"blixard vm create huge --runner {runner}-huge --vcpus 64 --memory 1G --disk 0 --no-kvm")
    gamma.crash()
    raised = {"BlixardVmDown huge", "BlixardHostDown gamma", "BlixardOneLossFromNoQuorum"}
    wait_for("alerts", lambda: query("count by (alertname, vm, host) (ALERTS)"), lambda seen: raised <= seen.keys())
    beta.crash()
    wait_for("no health", lambda: health(alpha), lambda seen: "has no leader" in seen and seen.endswith("503"))
    wait_for("its alert", lambda: query('ALERTS{alertname="BlixardNoLeader"}'), bool)
