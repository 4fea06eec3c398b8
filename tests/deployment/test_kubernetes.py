"""The chart and the ApplicationSet render valid resources that allow what they should, and bad values are refused."""

import itertools
import json
import re
import subprocess
import tomllib
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped,unused-ignore]
import pytest
import yaml
from lupa import lua51  # type: ignore[import-untyped,unused-ignore]

from charts import (
    BETWEEN_REGIONS,
    CLIENT,
    COMMIT,
    CONFIGURATIONS,
    FOLDER,
    OPERATOR,
    application_set,
    generate,
    merged,
    render,
    sync,
)
from kubelet import Resource, of_kind
from processes import PATIENCE_SECONDS, REMEDIES, ROOT, binary, program, skip_without

SCHEMAS = ROOT / "target/tools/schemas"
# The oldest version that the chart accepts, and the newest one with schemas.
KUBERNETES_VERSIONS = ["1.30", "1.37"]
BUILT_IN = {"v1", "apps/v1", "batch/v1", "policy/v1", "networking.k8s.io/v1"}
OBSERVABILITY = ROOT / "cluster-configs/observability"


def problems(resources: list[Resource]) -> list[str]:
    """Returns what the published schemas refuse, unknown fields included."""
    found = []
    for resource in [resource for resource in resources if resource["apiVersion"] in BUILT_IN]:
        for version in KUBERNETES_VERSIONS:
            try:
                kubernetes_validate.validate(resource, version, strict=True)
            except kubernetes_validate.ValidationError as error:
                found.append(f"{resource['kind']} in {version}: {error.message}")
    if custom := [resource for resource in resources if resource["apiVersion"] not in BUILT_IN]:
        if not (SCHEMAS / "installed").is_file():
            skip_without("the package with the schemas", REMEDIES["node"])
        command = [program("node"), str(ROOT / "tests/deployment/schemas/validate.mjs"), str(SCHEMAS)]
        output = subprocess.check_output(command, input=json.dumps(custom), text=True, timeout=PATIENCE_SECONDS)
        found += [
            f"{one['kind']}: {text}" for one, texts in zip(custom, json.loads(output), strict=True) for text in texts
        ]
    return found


def named(resources: list[Resource], kind: str, name: str) -> Resource:
    (found,) = [resource for resource in of_kind(resources, kind) if resource["metadata"]["name"] == name]
    return found


def regions() -> list[Resource]:
    elements: list[Resource] = application_set()["spec"]["generators"][0]["list"]["elements"]
    return elements


def settings() -> list[Resource]:
    return list(yaml.safe_load_all((FOLDER / "argocd/settings.yaml").read_text()))


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_every_resource_is_valid_in_strict_mode(name: str) -> None:
    resources = render(*CONFIGURATIONS[name])
    assert {"StatefulSet", "DaemonSet", "PodDisruptionBudget", "NetworkPolicy"} < {one["kind"] for one in resources}
    assert problems(resources) == []


def test_the_schemas_refuse_planted_mistakes() -> None:
    resources = [*render(*CONFIGURATIONS["istio"]), *render(*CONFIGURATIONS["everything"]), application_set()]
    mistakes: list[tuple[str, Resource, str]] = [
        ("StatefulSet", {"template": {"spec": {"nodeSelectors": {}}}}, "nodeSelectors"),
        ("DaemonSet", {"minReadySeconds": "30"}, "'30'"),
        ("Certificate", {"privateKey": {"rotation": "Always"}}, "/spec/privateKey/rotation"),
        ("Certificate", {"usages": ["server"]}, "/spec/usages/0"),
        ("PodMonitor", {"podMetricsEndpoints": [{"prot": "metrics"}]}, "/0/prot"),
        ("PrometheusRule", {"groups": [{"name": "a", "rules": [{"alert": "A"}]}]}, "required property expr"),
        ("PeerAuthentication", {"mtls": {"mode": "SEVERE"}}, "/spec/mtls/mode"),
        ("DestinationRule", {"trafficPolicy": {"tsl": {}}}, "/spec/trafficPolicy/tsl"),
        ("VirtualService", {"http": [{"retries": {"attempt": 0}}]}, "/retries/attempt"),
        ("AuthorizationPolicy", {"rules": [{"to": [{"operation": {"path": ["/"]}}]}]}, "/operation/path"),
        ("ApplicationSet", {"strategy": {"rollingSync": {"step": []}}}, "/rollingSync/step"),
    ]
    found = problems([merged(of_kind(resources, kind)[0], {"spec": change}) for kind, change, _ in mistakes])
    for kind, _, complaint in mistakes:
        assert any(text.startswith(kind) and complaint in text for text in found), (kind, found)


@pytest.mark.parametrize(
    ("values", "complaint"),
    [
        ("region: ''", "region is missing"),
        ("region: EU 1", "region"),
        (f"region: {'a' * 31}", "shorten one"),
        ("image: {repository: ''}", "image.repository is missing"),
        ("coordinators: {replicas: 3}", "replicas"),
        ("coordinators: {ids: [1, 2, 2]}", "ids"),
        ("identity: {provider: none}", "provider"),
        ("join: [host]", "join"),
        ("deployments: [chat]", "deployments"),
        ("join: ['host:7100']", "networkPolicy.regions is empty"),
        ("{join: ['host:7100'], networkPolicy: {enabled: false}}", "issuerRef is missing"),
        ("{identity: {provider: istio}, coordinators: {expose: {domain: a.example}}}", "bypass the mesh"),
        (
            "{identity: {provider: built-in}, join: ['a:7100'], networkPolicy: {enabled: false}}",
            "secretName is missing",
        ),
        ("identity: {provider: istio, hours: 2161}", "at most 2160"),
        ("{identity: {provider: istio}, service: {type: NodePort}}", "gateway of Istio"),
        ("service: {type: LoadBalancer}", "add an ipBlock"),
        ("nodes: {setClocks: false, hostPath: ''}", "gpus is missing"),
        ("nodes: {setClocks: false, pools: {amd: {gpus: 1}, nvidia: {gpus: 1}}}", "belongs to root"),
        ("nodes: {hostPath: ''}", "clock limits of a killed pod"),
        ("nodes: {pools: {cpu: {vendor: none, gpus: 1}}}", "needs a vendor"),
        ("coordinators: {config: drain_timeout_s = 5}", "set coordinators.drainTimeoutSeconds"),
        ("nodes: {pools: {amd: {config: drain_timeout_s = 5}}}", "set nodes.drainTimeoutSeconds"),
    ],
)
def test_bad_values_are_refused(values: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        render(values)


def test_the_built_in_ca_needs_only_kubernetes_and_no_engine_can_read_its_secrets() -> None:
    resources = render(*CONFIGURATIONS["built-in"])
    assert {one["apiVersion"] for one in resources} <= BUILT_IN
    assert len(set(named(resources, "Secret", "helixflow-enrollment")["data"].values())) == 3
    for workload, role in [("DaemonSet", "node"), ("Job", "operator")]:
        pod = of_kind(resources, workload)[0]["spec"]["template"]["spec"]
        (secret,) = [one["secret"] for one in pod["volumes"] if "secret" in one]
        assert [item["key"] for item in secret["items"]] == [role]
        assert role != "node" or "enrollment" not in json.dumps(pod["containers"])
    # Argo CD compares one rendering with the next.
    own = render(*CONFIGURATIONS["built-in"], "identity: {builtIn: {secretName: ours}}")
    assert of_kind(own, "Secret") == []
    assert "helixflow-enrollment" not in json.dumps(own)


def test_nodes_run_where_the_gpu_operators_label_and_are_privileged_only_to_set_clocks() -> None:
    amd = ["feature.node.kubernetes.io/amd-gpu", "feature.node.kubernetes.io/amd-vgpu"]
    for pool, labels in [("nvidia", ["nvidia.com/gpu.present"]), ("amd", amd)]:
        setting, reading = [
            named(render(*CONFIGURATIONS[name]), "DaemonSet", f"helixflow-node-{pool}")["spec"]["template"]["spec"]
            for name in ["default", "unprivileged"]
        ]
        terms = [{"matchExpressions": [{"key": label, "operator": "In", "values": ["true"]}]} for label in labels]
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
        assert setting["affinity"] == reading["affinity"] == affinity
        assert setting["containers"][0]["securityContext"]["privileged"]
        # The kubelet waits for a path of these types, if a container mounts it.
        awaited = {
            one["name"] for one in setting["volumes"] if one.get("hostPath", {}).get("type") in ["File", "CharDevice"]
        }
        assert awaited & {mount["name"] for mount in setting["containers"][0]["volumeMounts"]}
        assert reading["containers"][0]["securityContext"]["runAsNonRoot"]
        assert reading["containers"][0]["resources"]["limits"] == {f"{pool}.com/gpu": "8"}
        assert not re.search("privileged|hostPath|NVIDIA_VISIBLE_DEVICES", json.dumps(reading))


@pytest.mark.parametrize(("component", "workload"), [("coordinator", "StatefulSet"), ("node", "DaemonSet")])
def test_the_secrets_and_the_cloud_identity_of_a_component_reach_no_other(component: str, workload: str) -> None:
    own = {
        "env": [{"name": "PRIVATE_VARIABLE", "value": "1"}],
        "volumes": [{"name": "private-volume", "secret": {"secretName": "private-secret"}}],
        "volumeMounts": [{"name": "private-volume", "mountPath": "/private-mount"}],
        "serviceAccountAnnotations": {"eks.amazonaws.com/role-arn": "private-role"},
    }
    resources = render(*CONFIGURATIONS["everything"], json.dumps({f"{component}s": own}))
    assert problems(resources) == []
    account = named(resources, "ServiceAccount", f"helixflow-{component}")
    holders = [one for one in resources if re.search("PRIVATE_VARIABLE|private-(volume|role)", json.dumps(one))]
    assert sorted(map(id, holders)) == sorted(map(id, [account, *of_kind(resources, workload)]))
    for text in map(json.dumps, of_kind(resources, workload)):
        assert all(word in text for word in ["PRIVATE_VARIABLE", "private-secret", "/private-mount", "HTTPS_PROXY"])


def test_a_later_variable_or_mount_replaces_an_earlier_one() -> None:
    resources = render(
        "{env: [{name: HOME, value: /all}], volumeMounts: [{name: all, mountPath: /dev/shm}]}",
        "nodes: {env: [{name: HOME, value: /own}, {name: NVIDIA_DRIVER_CAPABILITIES, value: all}]}",
    )
    (container,) = named(resources, "DaemonSet", "helixflow-node-nvidia")["spec"]["template"]["spec"]["containers"]
    overridden = [one["value"] for one in container["env"] if one["name"] in ["HOME", "NVIDIA_DRIVER_CAPABILITIES"]]
    assert overridden == ["/own", "all"]
    assert [one["name"] for one in container["volumeMounts"] if one["mountPath"] == "/dev/shm"] == ["all"]


@pytest.mark.parametrize(
    ("values", "seconds"), [("{}", 600), ("{coordinators: &a {drainTimeoutSeconds: 7200}, nodes: *a}", 7200)]
)
def test_a_pod_is_killed_only_after_its_drain(values: str, seconds: int) -> None:
    pods = [one["spec"]["template"]["spec"] for one in render(values) if one["kind"] in ["StatefulSet", "DaemonSet"]]
    assert len(pods) == 3
    for pod in pods:
        assert {"name": "HELIXFLOW_CONFIG__DRAIN_TIMEOUT_S", "value": str(seconds)} in pod["containers"][0]["env"]
        assert pod["terminationGracePeriodSeconds"] >= seconds + 30


def test_an_update_waits_for_the_replicas_of_a_node_and_keeps_its_kernel_caches() -> None:
    pod = named(render("{}"), "DaemonSet", "helixflow-node-nvidia")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz/rejoined"
    (home,) = [one["value"] for one in container["env"] if one["name"] == "HOME"]
    (mount,) = [one["name"] for one in container["volumeMounts"] if one["mountPath"] == home]
    assert ["hostPath" in one for one in pod["volumes"] if one["name"] == mount] == [True]


def test_the_replacement_of_a_coordinator_restarts_no_other_one_and_a_new_configuration_does() -> None:
    def pods(values: str) -> list[Any]:
        return [one["spec"]["template"] for one in render(values) if one["kind"] in ["StatefulSet", "DaemonSet"]]

    assert pods("coordinators: {ids: [4, 2, 3]}") == pods("{}")
    changed = pods("{coordinators: {config: reflection = false}, nodes: {pools: {amd: {config: threads = 1}}}}")
    assert [new != old for new, old in zip(changed, pods("{}"), strict=True)] == [True, False, True]


def test_only_coordinators_reach_the_raft_port_and_an_empty_list_admits_nobody() -> None:
    policy = named(render("networkPolicy: {clients: [], monitoring: []}"), "NetworkPolicy", "helixflow-coordinator")
    callers = {
        rule["ports"][0]["port"]: {
            one["podSelector"]["matchLabels"]["app.kubernetes.io/component"] for one in rule["from"]
        }
        for rule in policy["spec"]["ingress"]
    }
    assert callers == {7100: {"coordinator", "node"}, 7200: {"coordinator"}}


def test_nodes_get_infiniband_and_reach_each_other_on_all_ports_only_on_request() -> None:
    values = (
        "nodes: {multiNode: true, setClocks: false, hostPath: '', "
        "pools: {amd: {enabled: false}, nvidia: {gpus: 8, rdma: rdma/ib, networks: [ib-a, ib-b]}}}"
    )
    closed, opened = render(*CONFIGURATIONS["istio"]), render(*CONFIGURATIONS["istio"], values)
    assert problems(opened) == []
    for resources, expected in [(closed, []), (opened, ["node"])]:
        rules = [rule for policy in of_kind(resources, "NetworkPolicy") for rule in policy["spec"]["ingress"]]
        callers = [one["podSelector"]["matchLabels"] for rule in rules if "ports" not in rule for one in rule["from"]]
        assert [labels["app.kubernetes.io/component"] for labels in callers] == expected
    assert not re.search("IPC_LOCK|includeInboundPorts", json.dumps(closed))
    pod = named(opened, "DaemonSet", "helixflow-node-nvidia")["spec"]["template"]
    assert pod["metadata"]["annotations"]["k8s.v1.cni.cncf.io/networks"] == "ib-a,ib-b"
    assert pod["metadata"]["annotations"]["traffic.sidecar.istio.io/includeInboundPorts"] == "7400"
    container = pod["spec"]["containers"][0]
    assert container["resources"]["limits"] == {"nvidia.com/gpu": "8", "rdma/ib": "1"}
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}


def test_regions_meet_at_private_load_balancers_and_join_by_any_form_of_address() -> None:
    (application,) = sync(generate(regions()[0]))
    exposed = [one for one in of_kind(sync(application), "Service") if one["spec"].get("type") == "LoadBalancer"]
    assert len(exposed) == 3
    for service, cloud in itertools.product(exposed, ["aws", "azure", "gke"]):
        assert any(re.search(f"{cloud}.*internal", key) for key in service["metadata"]["annotations"])
    for annotations in [service["metadata"]["annotations"] for service in exposed]:
        assert (
            annotations["external-dns.kubernetes.io/hostname"]
            == annotations["external-dns.alpha.kubernetes.io/hostname"]
        )
    join = ["srv://_helixflow._tcp.example", "dns://10.0.0.2:53/a.example:7100", "consul://helixflow-coordinator"]
    files = named(render(BETWEEN_REGIONS, f"join: {join}"), "ConfigMap", "helixflow-coordinator-eu-1")["data"]
    assert tomllib.loads(files["helixflow-coordinator-eu-1-0.toml"])["join"] == join


def test_sidecars_repeat_no_call_and_read_only_the_ports_of_clients() -> None:
    resources = render(*CONFIGURATIONS["istio"], "networkPolicy: {regions: [{ipBlock: {cidr: 10.0.0.0/8}}]}")
    for service in of_kind(resources, "Service"):
        name = service["metadata"]["name"]
        for port in service["spec"]["ports"]:
            assert port["appProtocol"] == {7100: "grpc", 8000: "http"}.get(port["port"], "tcp")
            if port["appProtocol"] != "tcp":
                routes = named(resources, "VirtualService", name)["spec"]["http"]
                (route,) = [route for route in routes if route["match"] == [{"port": port["port"]}]]
                target = {"host": f"{name}.llm.svc.cluster.local", "port": {"number": port["port"]}}
                assert route["route"] == [{"destination": target}]
                assert port["port"] == 8000 or route["retries"] == {"attempts": 0}
    nodes = named(resources, "Service", "helixflow-node")["spec"]
    assert (nodes["clusterIP"], nodes["publishNotReadyAddresses"]) == ("None", True)
    *_, api = named(resources, "NetworkPolicy", "helixflow-coordinator")["spec"]["ingress"]
    assert api["ports"] == [{"port": 8000}]
    assert {"ipBlock": {"cidr": "10.0.0.0/8"}} in api["from"]


@pytest.mark.parametrize("name", ["default", "istio"])
def test_a_pod_has_a_native_sidecar_or_trusts_local_callers_but_never_both(name: str) -> None:
    resources = render(*CONFIGURATIONS[name])
    in_mesh = name == "istio"
    assert ("local_plaintext" in json.dumps(resources)) != in_mesh
    for workload in of_kind(resources, "StatefulSet") + of_kind(resources, "DaemonSet"):
        metadata = workload["spec"]["template"]["metadata"]
        assert metadata["labels"]["sidecar.istio.io/inject"] == json.dumps(in_mesh)
        assert (metadata["annotations"].get("sidecar.istio.io/nativeSidecar") == "true") == in_mesh


def permissions() -> dict[str, set[str]]:
    """Returns who may call each method in a cluster with mTLS."""
    table = yaml.safe_load((ROOT / "tests/deployment/permissions.yaml").read_text())
    return {path: set(callers) for path, callers in table.items()}


def is_allowed(policy: Resource, principal: str, port: int, path: str) -> bool:
    def has(patterns: list[str]) -> bool:
        return any(path.startswith(one[:-1]) if one.endswith("*") else path == one for one in patterns)

    rules = [rule for rule in policy["spec"]["rules"] if principal in rule["from"][0]["source"]["principals"]]
    operations = [to["operation"] for rule in rules for to in rule["to"] if str(port) in to["operation"]["ports"]]
    return any(has(one.get("paths", ["*"])) and not has(one.get("notPaths", [])) for one in operations)


def test_the_mesh_gives_each_caller_the_rights_that_a_closed_cluster_gives() -> None:
    resources = render(*CONFIGURATIONS["istio"])
    assert named(resources, "PeerAuthentication", "helixflow")["spec"]["mtls"] == {"mode": "STRICT"}
    hosts = {rule["spec"]["host"].split(".")[0] for rule in of_kind(resources, "DestinationRule")}
    assert hosts == {service["metadata"]["name"] for service in of_kind(resources, "Service")}
    policy = named(resources, "AuthorizationPolicy", "helixflow-coordinator")
    principals = {"Client": CLIENT, "Operator": OPERATOR, "Stranger": "cluster.local/ns/llm/sa/default"}
    principals |= {role: f"cluster.local/ns/llm/sa/helixflow-{role.lower()}" for role in ["Coordinator", "Node"]}
    for path, callers in permissions().items():
        port = 7200 if "RaftService" in path else 7100
        allowed = {caller for caller, principal in principals.items() if is_allowed(policy, principal, port, path)}
        assert allowed <= callers, path
        if "Client" in callers and "AuthorityService" not in path:
            assert {"Client", "Operator"} <= allowed, path
        # Nodes serve the first nine, and the mesh takes the place of the last two.
        elif not re.search(
            "(EngineLog|Group|Inspection|KvCache|NodeDiagnostics|Pipeline|Prefill|Weight|WeightCache)Service"
            "|AuthorityService|IdentityService/(?!.*AccessToken)",
            path,
        ):
            assert allowed == callers, path
    both = {"Client", "Operator"}
    for path, callers in [("/v1/chat/completions", both), ("/health", both), ("/v1/status", {"Operator"})]:
        assert {caller for caller, one in principals.items() if is_allowed(policy, one, 8000, path)} == callers
    policy = named(resources, "AuthorizationPolicy", "helixflow-node")
    assert {caller for caller, one in principals.items() if is_allowed(policy, one, 7400, "/")} == {
        "Coordinator",
        "Node",
    }


def test_the_chart_takes_the_values_in_its_guide() -> None:
    blocks = (ROOT / "docs/operate/kubernetes.md").read_text().split("```")
    examples = [block.removeprefix("yaml") for block in blocks if block.startswith("yaml")]
    assert len(examples) >= 3
    for example in examples:
        assert problems(render(example)) == [], example


def test_the_chart_takes_the_deployment_file_of_the_docs_and_its_job_may_only_deploy() -> None:
    file = (ROOT / "docs/serve/deployments.md").read_text().split("```")[1].removeprefix("yaml")
    file += "  owner/without-settings:\n  large: {context: 1048576, gpus: 0.25}\n"
    plain, resources = render(*CONFIGURATIONS["istio"]), render(*CONFIGURATIONS["istio"], file)
    assert problems(resources) == []
    applied = named(resources, "ConfigMap", "helixflow-deployer")["data"]["deployments.yaml"]
    assert yaml.safe_load(applied) == yaml.safe_load(file)
    assert "context: 1048576" in applied
    assert [of_kind(resources, kind) == of_kind(plain, kind) for kind in ["StatefulSet", "DaemonSet", "Job"]] == [
        True,
        True,
        False,
    ]
    pod = named(resources, "Job", "helixflow-deployer")["spec"]["template"]
    policy = named(resources, "AuthorizationPolicy", "helixflow-coordinator")
    principal = f"cluster.local/ns/llm/sa/{pod['spec']['serviceAccountName']}"
    allowed = {path.split("/")[1] for path in permissions() if is_allowed(policy, principal, 7100, path)}
    assert allowed == {"helixflow.v1.DeploymentService"}
    grpc, *_ = named(resources, "NetworkPolicy", "helixflow-coordinator")["spec"]["ingress"]
    selectors = [one["podSelector"]["matchLabels"] for one in grpc["from"] if "podSelector" in one]
    assert any(labels.items() <= pod["metadata"]["labels"].items() for labels in selectors)


def test_the_chart_ships_the_rules_and_dashboards_and_labels_the_targets_for_them() -> None:
    resources = render(*CONFIGURATIONS["everything"])
    assert named(resources, "PrometheusRule", "helixflow")["spec"] == yaml.safe_load(
        (OBSERVABILITY / "rules.yaml").read_text()
    )
    shipped = [one["data"] for one in resources if "grafana_dashboard" in one["metadata"]["labels"]]
    files = sorted(OBSERVABILITY.glob("dashboards/*.json"))
    assert files
    assert shipped == [{f"helixflow-{file.name}": file.read_text()} for file in files]
    for job in ["helixflow-coordinator", "helixflow-node"]:
        (endpoint,) = named(resources, "PodMonitor", job)["spec"]["podMetricsEndpoints"]
        labels = {
            rule["targetLabel"]: rule.get("replacement") for rule in endpoint["relabelings"] if "targetLabel" in rule
        }
        assert labels == {"job": job, "cluster": "helixflow", "region": "eu-1", "instance": None}


def test_each_region_has_a_wave_of_its_own_and_heals_itself_at_the_commit_of_that_wave() -> None:
    steps = [step["matchExpressions"][0] for step in application_set()["spec"]["strategy"]["rollingSync"]["steps"]]
    resources, ids, addresses = [application_set(), *settings()], list[int](), list[str]()
    for number, region in enumerate(regions()):
        wave = generate(region)
        label = wave["metadata"]["labels"]
        assert [step for step in steps if (label[step["key"]] in step["values"]) == (step["operator"] == "In")] == [
            steps[number]
        ]
        (application,) = sync(wave)
        assert application["spec"]["source"]["targetRevision"] == COMMIT
        assert application["spec"]["syncPolicy"]["automated"] == {"prune": True, "selfHeal": True}
        chart = sync(application)
        for text in named(chart, "ConfigMap", f"helixflow-coordinator-{region['region']}")["data"].values():
            config = tomllib.loads(text)
            assert set(config["join"]) <= set(addresses)
            assert bool(config["join"]) == bool(ids)
            ids.append(config["id"])
            addresses.append(config["grpc"]["advertise"])
        resources += [wave, application, *(chart if number == 0 else [])]
    assert ids == sorted(set(ids))
    assert problems(resources) == []


def test_a_wave_ends_only_when_its_region_is_healthy_with_the_new_commit_and_values() -> None:
    script = named(settings(), "ConfigMap", "argocd-cm")["data"][
        "resource.customizations.health.argoproj.io_Application"
    ]
    (new,) = sync(generate(regions()[0]))

    def health(application: Resource) -> Any:
        lua = lua51.LuaRuntime()
        lua.globals().obj = lua.table_from(json.loads(json.dumps(application)), recursive=True)
        return lua.execute(script).status

    compared = {"status": "Synced", "comparedTo": {"source": new["spec"]["source"]}}
    done = new | {"status": {"sync": compared, "health": {"status": "Healthy"}}}
    assert (health(new), health(done)) == ("Progressing", "Healthy")
    assert health(merged(done, {"status": {"health": {"status": "Degraded"}}})) == "Degraded"
    changes: list[Resource] = [
        {"spec": {"source": {"targetRevision": "another"}}},
        {"spec": {"source": {"helm": {"values": "others"}}}},
        {"status": {"sync": {"status": "OutOfSync"}}},
        {"operation": {"sync": {}}},
    ]
    for change in changes:
        assert health(merged(done, change)) == "Progressing", change
    assert health({"metadata": {"name": "of another team"}}) == "Healthy"


def test_the_image_has_the_program_that_pods_start_and_the_binary_needs_only_glibc_and_libgcc() -> None:
    lines = (FOLDER / "Dockerfile").read_text().splitlines()
    (container,) = of_kind(render("{}"), "StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    assert f"COPY helixflow /usr/local/bin/{container['command'][0]}" in lines
    assert "USER {runAsUser}:{runAsGroup}".format(**container["securityContext"]) in lines
    libraries = re.findall(r"NEEDED +lib([a-z_]+)", subprocess.check_output(["objdump", "-p", binary()], text=True))
    assert "c" in libraries
    assert set(libraries) <= {"c", "m", "gcc_s"}
