"""The files of cluster-configs/observability, by themselves and with real Prometheus and Alertmanager on a cluster."""

import json
import math
import os
import re
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import yaml
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from processes import PATIENCE_SECONDS, ROOT, binary, free_port, model_file, program, running, wait_until

RULES = ROOT / "cluster-configs/observability/rules.yaml"
PROMETHEUS = ROOT / "cluster-configs/observability/prometheus.yml"
ALERTMANAGER = ROOT / "cluster-configs/observability/alertmanager.yml"
DASHBOARDS = [
    ROOT / "cluster-configs/observability/dashboards/coordinators.json",
    ROOT / "cluster-configs/observability/dashboards/fleet.json",
    ROOT / "cluster-configs/observability/dashboards/heat.json",
    ROOT / "cluster-configs/observability/dashboards/requests.json",
]
RULE_TESTS = Path(__file__).with_name("rules_test.yaml")

GRID_COLUMNS = 24
METRIC = re.compile(r"(?<![\w:])((?:helixflow|gen_ai_server|process)_\w+?)(?:_bucket|_count)?(?![\w:])")
# What Grafana puts in for the variables of a dashboard.
VARIABLES = {"$cluster": "test", "$region": ".*", "$instance": ".*", "$model": ".*", "$__rate_interval": "1m"}
HOT, DEAD = "node-1", "node-2"


def load(path: Path) -> Any:
    return json.loads(path.read_text()) if path.suffix == ".json" else yaml.safe_load(path.read_text())


def rules(file: Any) -> list[Any]:
    return [rule for group in file["groups"] for rule in group["rules"]]


def run(*command: str | Path, text: str | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)


def succeed(*command: str | Path) -> str:
    result = run(*command)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def documented_metrics() -> set[str]:
    return set(re.findall(r"^\| `(\w+)`", (ROOT / "docs/reference/metrics.md").read_text(), re.MULTILINE))


def untested(all_rules: list[Any], tests: Any) -> list[str]:
    """Returns what the tests lack: a value of each record, and each alert firing and not, with its texts' labels."""
    checks = [check for test in tests["tests"] for check in test["promql_expr_test"]]
    lacks = []
    for rule in all_rules:
        name = rule.get("alert") or rule["record"]
        results = [check["exp_samples"] for check in checks if re.search(rf"\b{name}\b", check["expr"])]
        labels = set(re.findall(r"(\w+)=", " ".join(sample["labels"] for result in results for sample in result)))
        if not any(results):
            lacks.append(f"{name} has no test with a result")
        if "alert" in rule and all(results):
            lacks.append(f"{name} has no test in which it does not fire")
        used = set(re.findall(r"\$labels\.(\w+)", str(rule.get("annotations"))))
        lacks.extend(f"{name} has no label {label}" for label in sorted(used - labels))
    return lacks


def test_the_configurations_and_the_rules_are_valid() -> None:
    succeed(program("promtool"), "check", "config", "--lint=all", "--lint-fatal", PROMETHEUS)
    succeed(program("amtool"), "check-config", ALERTMANAGER)


def test_the_rules_pass_their_unit_tests() -> None:
    succeed(program("promtool"), "test", "rules", RULE_TESTS)


def test_every_rule_has_unit_tests() -> None:
    assert untested(rules(load(RULES)), load(RULE_TESTS)) == []


def test_a_rule_without_unit_tests_is_found() -> None:
    planted = {"alert": "New", "annotations": {"summary": "{{ $labels.board }}"}}
    assert len(untested([planted, {"record": "a:new:sum"}], load(RULE_TESTS))) == 4


def test_the_manual_and_the_inhibition_name_the_alerts_that_there_are() -> None:
    severities = {rule["alert"]: rule["labels"]["severity"] for rule in rules(load(RULES)) if "alert" in rule}
    rows = re.findall(
        r"^\| `(HelixFlow\w+)` \| (\w+) ", (ROOT / "docs/operate/observability.md").read_text(), re.MULTILINE
    )
    assert dict(rows) == severities
    for start, endings in re.findall(r"(HelixFlow\w*)(?:\(([\w|]+)\))?", ALERTMANAGER.read_text()):
        assert {start + ending for ending in endings.split("|")} <= severities.keys()


def test_queries_name_only_documented_metrics_and_no_bound_that_prometheus_3_spells_otherwise() -> None:
    targets = [target for path in DASHBOARDS for panel in load(path)["panels"] for target in panel["targets"]]
    queries = "\n".join(query["expr"] for query in rules(load(RULES)) + targets)
    assert set(METRIC.findall(queries)) - documented_metrics() == set()
    assert re.findall(r'\ble="\d+(?:\.0)?"', queries) == []


def unknown_keys(ours: Any, known: Any, path: str = "") -> list[str]:
    if isinstance(ours, list):
        return [key for one, other in zip(ours, known, strict=True) for key in unknown_keys(one, other, path)]
    if not isinstance(ours, dict):
        return []
    given = {key: value for key, value in ours.items() if value is not None}
    deeper = [unknown_keys(value, known[key], f"{path}/{key}") for key, value in given.items() if key in known]
    return [f"{path}/{key}" for key in given if key not in known] + [key for keys in deeper for key in keys]


def unknown_to_grafana(dashboard: Any) -> list[str]:
    """Returns the keys that get lost on the way through Grafana's models of a dashboard and its panels."""
    register_default_plugins()
    return unknown_keys(dashboard, json.loads(JSONEncoder().encode(Dashboard.from_json(dashboard))))


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_a_dashboard_fits_grafanas_models_and_its_panels_fill_the_grid_without_overlap(path: Path) -> None:
    dashboard = load(path)
    assert unknown_to_grafana(dashboard) == []
    places = [panel["gridPos"] for panel in dashboard["panels"]]
    cells = [{(p["x"] + x, p["y"] + y) for x in range(p["w"]) for y in range(p["h"])} for p in places]
    assert not any(one & other for one, other in combinations(cells, 2))
    height = max(place["y"] + place["h"] for place in places)
    assert set().union(*cells) == {(x, y) for x in range(GRID_COLUMNS) for y in range(height)}
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(places)
    defined = {variable["name"] for variable in dashboard["templating"]["list"]}
    assert set(re.findall(r"\$\{?([a-z]+)", path.read_text())) == defined


def test_a_misspelled_option_of_a_panel_is_found() -> None:
    dashboard = load(DASHBOARDS[0])
    dashboard["panels"][0]["options"]["colourMode"] = "value"
    dashboard["panels"][0]["targets"][0]["legend"] = "a"
    assert sorted(unknown_to_grafana(dashboard)) == ["/panels/options/colourMode", "/panels/targets/legend"]


def request(address: str, path: str, body: Any = None, method: str | None = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    call = urllib.request.Request(f"http://{address}{path}", data, {"content-type": "application/json"}, method=method)
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(call, timeout=PATIENCE_SECONDS)


def fetch(address: str, path: str, body: Any = None, method: str | None = None) -> str:
    with request(address, path, body, method) as response:
        return str(response.read().decode())


def status(address: str, path: str) -> int:
    try:
        fetch(address, path)
    except urllib.error.HTTPError as error:
        return error.code
    return 200


@contextmanager
def webhook(alerts: list[Any]) -> Iterator[str]:
    """Receives notifications, and appends each alert with the name of its receiver."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["content-length"])))
            alerts.extend({**alert, "receiver": message["receiver"]} for alert in message["alerts"])
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@dataclass
class Watched:
    """A local cluster with its monitors."""

    folder: Path
    prometheus: str
    alertmanager: str
    alerts: list[Any]
    started: float

    def processes(self) -> dict[str, Any]:
        return {process["id"]: process for process in load(self.folder / "cluster/cluster.json")["processes"]}

    def command(self, *arguments: str) -> str:
        return succeed(binary(), *arguments, "--data-dir", self.folder / "cluster")

    def query(self, expression: str) -> list[Any]:
        """Returns the series that have had a number as their value since the start."""
        form = {"query": expression, "start": self.started, "end": time.time(), "step": 1}
        series = json.loads(fetch(self.prometheus, f"/api/v1/query_range?{urllib.parse.urlencode(form)}"))
        return [one for one in series["data"]["result"] if any(math.isfinite(float(v)) for _, v in one["values"])]

    def model(self) -> str:
        return str(json.loads(fetch(self.processes()["coordinator-1"]["api"], "/v1/models"))["data"][0]["id"])

    def complete(self, tokens: int, stream: bool = False) -> Any:
        body = {"model": self.model(), "prompt": "1, 2, 3, 4,", "max_tokens": tokens, "temperature": 0}
        return request(self.processes()["coordinator-1"]["api"], "/v1/completions", {**body, "stream": stream})

    def notified(self, name: str) -> list[Any]:
        return wait_until(f"{name} arrives", lambda: [a for a in self.alerts if a["labels"]["alertname"] == name])


def write_configurations(watched: Watched, receiver: str) -> None:
    """Copies the examples with this cluster's addresses, and with every wait cut to a second or two."""
    file = load(RULES)
    for rule in rules(file):
        if "for" in rule:
            rule["for"] = "2s"
    prometheus = load(PROMETHEUS)
    prometheus["global"] = dict.fromkeys(prometheus["global"], "1s")
    prometheus["alerting"]["alertmanagers"][0]["static_configs"][0]["targets"] = [watched.alertmanager]
    for job in prometheus["scrape_configs"]:
        targets = [p["http"] for p in watched.processes().values() if job["job_name"] == f"helixflow-{p['role']}"]
        job["static_configs"] = [{"targets": targets, "labels": {"cluster": "test", "region": "local"}}]
    alertmanager = load(ALERTMANAGER)
    alertmanager["route"] |= {"group_wait": "1s", "group_interval": "1s"}
    for one in alertmanager["receivers"]:
        one["webhook_configs"][0]["url"] = receiver
    for path, content in ((RULES, file), (PROMETHEUS, prometheus), (ALERTMANAGER, alertmanager)):
        (watched.folder / path.name).write_text(yaml.safe_dump(content))


def monitors(watched: Watched) -> dict[str, list[str]]:
    return {
        "alertmanager": [
            f"--config.file={watched.folder / ALERTMANAGER.name}",
            f"--storage.path={watched.folder / 'alerts'}",
            f"--web.listen-address={watched.alertmanager}",
            "--cluster.listen-address=",
        ],
        "prometheus": [
            f"--config.file={watched.folder / PROMETHEUS.name}",
            f"--storage.tsdb.path={watched.folder / 'series'}",
            f"--web.listen-address={watched.prometheus}",
        ],
    }


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    """Three coordinators and three nodes with certificates. It has served requests; now a GPU is hot, a node dead."""
    folder = tmp_path_factory.mktemp("watched")
    cluster = Watched(folder, f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}", [], time.time())
    up = [
        "up",
        "--port=0",
        f"--data-dir={folder / 'cluster'}",
        f"--model={model_file()}",
        "--context=2048",
        "--no-example",
    ]
    with ExitStack() as stack:
        stack.enter_context(running([binary(), *up], folder / "up.log"))
        wait_until("up has started its processes", cluster.processes)
        write_configurations(cluster, stack.enter_context(webhook(cluster.alerts)))
        for name, arguments in monitors(cluster).items():
            stack.enter_context(running([program(name), *arguments], folder / f"{name}.log"))
        # Debian's build reads its templates from /usr/share, so it has to be installed and not only unpacked.
        wait_until("Alertmanager is ready", lambda: fetch(cluster.alertmanager, "/-/ready"))
        wait_until(
            "three replicas are ready", lambda: cluster.query("model:helixflow_model_ready_replicas:current == 3")
        )

        def is_traffic_seen() -> list[Any]:
            cluster.complete(tokens=3).close()
            return cluster.query("model:helixflow_first_tokens:rate5m > 0")

        wait_until("Prometheus sees requests", is_traffic_seen)
        processes = cluster.processes()
        budget = ["power", "set", processes[HOT]["region"], "1MW", f"--data-dir={folder / 'cluster'}"]
        subprocess.run([binary(), *budget], check=True, timeout=PATIENCE_SECONDS)
        # Hot air alone would take minutes, so the sensor adds the degrees at once.
        heat = {"inlet_celsius": 100, "fans": 0, "faults": ["lying:65", "ecc"]}
        fetch(processes[HOT]["http"], "/simulated/simulated-0", heat, "PUT")
        # Without its configuration, `up` cannot start it again.
        (folder / "cluster" / DEAD / "config.toml").unlink()
        os.kill(processes[DEAD]["pid"], signal.SIGKILL)
        yield cluster


def test_a_dead_node_raises_one_alert_although_three_coordinators_report_it(watched: Watched) -> None:
    alerts = watched.notified("HelixFlowNodeLost")
    wait_until("all coordinators report it", lambda: len(watched.query("helixflow_node_lost")) == 3)
    assert len({alert["fingerprint"] for alert in alerts}) == 1
    assert alerts[0]["annotations"]["summary"] == f"{DEAD} at {watched.processes()[DEAD]['grpc']} is lost."
    assert alerts[0]["receiver"] == "tickets"


def test_an_overheating_gpu_wakes_somebody_and_silences_its_lesser_alerts(watched: Watched) -> None:
    alert = watched.notified("HelixFlowGpuOverheating")[0]
    assert (alert["receiver"], alert["labels"]["instance"]) == ("pager", watched.processes()[HOT]["http"])

    def inhibited() -> bool:
        alerts = json.loads(fetch(watched.alertmanager, "/api/v2/alerts?filter=alertname=HelixFlowGpuHot"))
        return any(alert["fingerprint"] in other["status"]["inhibitedBy"] for other in alerts)

    wait_until("the warning is inhibited", inhibited)


def test_every_query_of_every_dashboard_returns_data(watched: Watched) -> None:
    waiting = []
    for dashboard in map(load, DASHBOARDS):
        waiting += [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                waiting.append(re.sub(r"label_values\((.*), (\w+)\)", r"count by (\2) (\1)", variable["query"]))
    waiting = [re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], query) for query in waiting]
    for query in waiting:
        wait_until(f"{query} returns data", partial(watched.query, query))
    assert not watched.query('helixflow_nodes{health="misspelled"}')
    assert not watched.query("0 * helixflow_nodes / 0")


def test_every_rule_is_evaluated_without_an_error(watched: Watched) -> None:
    watched.notified("HelixFlowNodeLost")
    evaluated = rules(json.loads(fetch(watched.prometheus, "/api/v1/rules"))["data"])
    assert [rule["health"] for rule in evaluated] == ["ok"] * len(rules(load(RULES)))
    assert not [alert for alert in watched.alerts if "Certificate" in alert["labels"]["alertname"]]


def test_exactly_the_documented_metrics_are_exported_each_with_help(watched: Watched) -> None:
    watched.notified("HelixFlowReplicasUnplaceable")
    text = "".join(fetch(p["http"], "/metrics") for name, p in watched.processes().items() if name != DEAD)
    exported = set(re.findall(r"^# TYPE (\w+)", text, re.MULTILINE))
    assert set(re.findall(r"^# HELP (\w+) \w", text, re.MULTILINE)) == exported
    # This cluster has no Redis and no autoscaling, and an H100 has no fan of its own.
    absent = {"helixflow_redis_up", "helixflow_redis_failures_total", "helixflow_gpu_fan_ratio"}
    absent |= {"helixflow_model_min_replicas"}
    # Nor has it a database, backups or a semantic cache, and nobody floods it with actions.
    absent |= {f"helixflow_records_{name}" for name in ("waiting_bytes", "database", "unrecorded_refusals_total")}
    absent |= {f"helixflow_records_{name}" for name in ("replication_up", "replication_lag_bytes", "unused_slots")}
    absent |= {"helixflow_backup_timestamp_seconds", "helixflow_backup_errors_total"}
    absent |= {f"helixflow_answer_cache_{name}" for name in ("lookups_total", "saved_microjoules_total", "bytes")}
    # It has no webhook. The test of notifications checks their metric.
    absent |= {"helixflow_notifications_total"}
    # It has no data-parallel ranks either. The tests of groups check their metrics.
    absent |= {name for name in documented_metrics() if name.startswith("helixflow_rank_")}
    assert exported == documented_metrics() - absent
    assert not re.findall(r"[{,](?:job|instance|cluster|region)=", text)


def test_each_process_tells_when_its_certificate_and_its_authority_end(watched: Watched) -> None:
    remaining = "instance:helixflow_certificate_remaining:seconds"
    assert len(watched.query(f'ceil({remaining}{{certificate="own"}} / 86400) == 7')) == 6
    assert len(watched.query(f'ceil({remaining}{{certificate="authority"}} / 86400) == 3650')) == 6


def test_a_coordinator_that_ends_its_last_requests_is_alive_but_not_ready(watched: Watched) -> None:
    watched.notified("HelixFlowNodeLost")
    coordinator = watched.processes()["coordinator-1"]
    with watched.complete(tokens=1500, stream=True):
        os.kill(coordinator["pid"], signal.SIGTERM)
        wait_until("it is not ready", lambda: status(coordinator["http"], "/readyz") == 503)
        assert status(coordinator["http"], "/healthz") == 200
    wait_until("it has been started again", lambda: status(coordinator["http"], "/readyz") == 200)


# The last test, since it takes the model away.
def test_the_series_of_a_removed_model_vanish(watched: Watched) -> None:
    model = watched.model()
    wait_until("a request is served", lambda: watched.complete(tokens=2)).close()
    addresses = [process["http"] for name, process in watched.processes().items() if name != DEAD]

    def series() -> int:
        return sum(fetch(address, "/metrics").count(f'model="{model}"') for address in addresses)

    assert series() > 0
    watched.command("model", "remove", model)
    wait_until("no series names the model", lambda: series() == 0)
