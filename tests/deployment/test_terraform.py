"""The modules for Terraform. No provider is ever configured, and no request leaves this machine."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from itertools import combinations
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from cloud import IDENTITIES, PACKAGE_SHA256, PACKAGE_URL, SECRETS, Cloud, Machine, running_cloud
from processes import ROOT, program, skip_without, wait_until

MODULES = ROOT / "cluster-configs/terraform"
CLOUDS = ["aws", "azure", "gcp"]
MANUAL = (ROOT / "docs/operate/terraform.md").read_text()
# The variables of every cloud, then the regions of each.
EXAMPLES = re.findall(r"```hcl\n(.*?)```", MANUAL, re.DOTALL)
# The first validation of AWS's provider takes the longest.
TERRAFORM_SECONDS = 900
FOUNDER, SECOND, THIRD, NODE = "west-coordinator-1", "east-coordinator-1", "north-coordinator-1", "east-node-1"


def regions(*coordinators: float, **first: object) -> list[dict[str, object]]:
    names = ["west", "east", "north", "south"]
    made = [
        {"name": name, "zones": ["1", "2"], "coordinators": count}
        for name, count in zip(names, coordinators, strict=False)
    ]
    return [{**made[0], **first}, *made[1:]]


def terraform(folder: Path, *arguments: str, succeeds: bool = True) -> str:
    # Nothing is inherited, so there are neither credentials nor a registry's address.
    environment = {"HOME": str(folder), "CHECKPOINT_DISABLE": "1", "TF_CLI_ARGS": "-no-color"}
    command = [program("terraform"), *arguments]
    done = subprocess.run(
        command,
        check=False,
        cwd=folder,
        env=environment,
        input="",
        capture_output=True,
        text=True,
        timeout=TERRAFORM_SECONDS,
    )
    assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
    return done.stdout if succeeds else " ".join(done.stderr.split())


def write_variables(fleet: Path, cloud: str = "aws", **changes: object) -> None:
    (fleet / "a.auto.tfvars").write_text(EXAMPLES[0])
    variables = {
        "regions": regions(1, 1, 1),
        "store_script": (MODULES / cloud / "store.sh").read_text(),
        "secrets": SECRETS[cloud],
        "identities": IDENTITIES,
    }
    (fleet / "b.auto.tfvars.json").write_text(json.dumps(variables | changes))


def plan(fleet: Path, cloud: str = "aws", **changes: object) -> dict[str, Any]:
    write_variables(fleet, cloud, **changes)
    terraform(fleet, "plan", "-out=plan")
    outputs = json.loads(terraform(fleet, "show", "-json", "plan"))["planned_values"]["outputs"]
    return {name: output["value"] for name, output in outputs.items()}


@pytest.fixture
def fleet(tmp_path: Path) -> Path:
    """A copy of the module `fleet`, so that no state gets into the tree."""
    return Path(shutil.copytree(MODULES / "fleet", tmp_path / "fleet"))


def test_the_modules_are_formatted_and_pass_tflint() -> None:
    terraform(MODULES, "fmt", "-check", "-diff", "-recursive", ".", os.path.relpath(Path(__file__).parent, MODULES))
    done = subprocess.run([program("tflint"), "--recursive"], check=False, cwd=MODULES, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


def test_every_file_is_one_that_these_tests_use() -> None:
    files = {str(path.relative_to(MODULES)) for path in MODULES.rglob("*") if path.suffix in (".tf", ".sh")}
    expected = {f"{cloud}/{name}" for cloud in CLOUDS for name in ("main.tf", "variables.tf", "store.sh")}
    assert files == expected | {"fleet/main.tf", "fleet/variables.tf", "fleet/machine.sh"}


def test_all_clouds_have_the_same_documented_variables_and_the_same_outputs() -> None:
    declared = (MODULES / "fleet/variables.tf").read_text()
    variables = re.findall(r'^variable "(\w+)"', declared, re.MULTILINE)
    assert [name for name in variables if f"`{name}`" not in MANUAL] == []
    outputs = []
    for cloud in CLOUDS:
        main = (MODULES / cloud / "main.tf").read_text()
        assert (MODULES / cloud / "variables.tf").read_text() == declared
        assert 'variable "' not in main
        assert re.findall(r"^  (\w+) += var\.\1$", main, re.MULTILINE) == variables
        outputs.append(re.findall(r'^output "(\w+)"', main, re.MULTILINE))
    assert outputs[0]
    assert outputs == [outputs[0]] * len(CLOUDS)


def test_each_workspace_plans_a_cluster_of_its_own(fleet: Path) -> None:
    terraform(fleet, "validate")
    for workspace in ("staging", "production"):
        terraform(fleet, "workspace", "new", workspace)
        planned = plan(fleet)
        assert planned["cluster"] == f"helixflow-{workspace}"
        assert all(f"CLUSTER='helixflow-{workspace}'" in text for text in planned["cloud_init"].values())
        assert [name for name, text in planned["cloud_init"].items() if "IS_FOUNDER='true'" in text] == [FOUNDER]
    terraform(fleet, "workspace", "new", "Not_A_Name")
    assert "select one of up to 10 lowercase letters" in terraform(fleet, "plan", succeeds=False)


def test_a_cluster_grows_without_moving_a_machine(fleet: Path) -> None:
    small = plan(fleet)["machines"]
    large = plan(fleet, regions=regions(3, 2, 1, 1, nodes=120))
    assert small.items() <= large["machines"].items()
    assert len({machine["address"] for machine in large["machines"].values()}) == 7 + 123
    for machine in large["machines"].values():
        assert ip_address(machine["address"]) in ip_network(
            large["regions"][machine["region"]]["zones"][machine["zone"]]
        )
    subnets = [
        cidr for region in large["regions"].values() for cidr in (*region["zones"].values(), region["spare_cidr"])
    ]
    assert not any(ip_network(one).overlaps(ip_network(other)) for one, other in combinations(subnets, 2))


def test_each_port_is_open_only_to_those_who_need_it(fleet: Path) -> None:
    rules = plan(fleet, client_cidrs=["10.1.0.0/16"])["ingress"].values()
    cluster, clients, operators = "10.64.0.0/16", "10.1.0.0/16", "10.2.0.0/24"
    assert {(rule["role"], rule["port"]): set(rule["sources"]) for rule in rules} == {
        ("coordinator", 7100): {cluster, clients, operators},
        ("coordinator", 8000): {cluster, clients, operators},
        ("coordinator", 7200): {"10.64.0.11/32", "10.64.32.11/32", "10.64.64.11/32"},
        ("coordinator", 22): {operators},
        ("node", 7400): {cluster},
        ("node", 22): {operators},
    }
    watched = plan(fleet, client_cidrs=[clients], settings={"node": {"http.listen": "0.0.0.0:9500"}})["ingress"]
    added = [rule for rule in watched.values() if rule not in rules]
    assert added == [{"role": "node", "port": 9500, "sources": [operators]}]


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("name", "Helix_Flow", "2 to 12 lowercase letters"),
        ("regions", [], "Name 3 to 8 regions"),
        ("regions", regions(2, 1), "Name 3 to 8 regions"),
        ("regions", regions(1, 1, 1, name="east"), "Name each region once"),
        ("regions", regions(1, 1, 1, zones=[]), "1 to 4 different zones"),
        ("regions", regions(0, 2, 2, 1), "1, 2 or 3 coordinators"),
        ("regions", regions(1, 1, 1, 1), "add one, or remove one"),
        ("regions", regions(3, 1, 1), "fewer than half"),
        ("regions", regions(1, 1, 1, nodes=1.5), "a whole number of nodes"),
        ("package_url", "http://downloads.example/helixflow.deb", "Give a URL such as"),
        ("package_url", "https://downloads.example/it's.deb", "Give a URL such as"),
        ("package_sha256", "abc", "the 64 digits"),
        ("ssh_public_key", "~/.ssh/id_ed25519.pub", "the line of a public key"),
        ("network_cidr", "10.64.0.0/24", "of the size /16"),
        ("network_cidr", "11.0.0.0/16", "a private IPv4 network"),
        ("client_cidrs", ["0.0.0.0/0"], "not the whole internet"),
        ("operator_cidrs", ["10.2.0.1"], "Give IPv4 networks"),
        ("node_disk_gb", 8, "from 50 to 2000"),
        ("driver_packages", ["two words"], "names of Ubuntu's packages"),
        ("vllm_version", "latest; reboot", "a release of vLLM"),
        ("settings", {"nodes": {"threads": "4"}}, "under coordinator or node"),
        ("settings", {"node": {"engines": "['vllm']"}}, "without single quotes"),
        ("settings", {"node": {"http.listen": "0.0.0.0"}}, "an address with a port"),
    ],
)
def test_a_bad_variable_is_refused_with_advice(fleet: Path, variable: str, value: object, advice: str) -> None:
    write_variables(fleet, "aws", **{variable: value})
    assert advice in terraform(fleet, "plan", succeeds=False)


def test_the_user_data_is_valid_for_cloud_init(fleet: Path) -> None:
    unpacked = Path(os.environ.get("HELIXFLOW_TEST_CLOUD_INIT", ROOT / "target/tools/cloud-init"))
    schemas = list(unpacked.rglob("schema-cloud-config-v1.json"))
    if not schemas:
        skip_without("cloud-init", "name a folder with its schemas in HELIXFLOW_TEST_CLOUD_INIT")
    schema = json.loads(schemas[0].read_text())
    validator = jsonschema.Draft4Validator(schema)
    for text in plan(fleet)["cloud_init"].values():
        assert text.startswith("#cloud-config\n")
        data = yaml.safe_load(text)
        validator.validate(data)
        # Older schemas let unknown keys pass at the top.
        assert set(data) <= {key for part in schema["$defs"].values() for key in part.get("properties", {})}
        data["write_files"][0]["permissions"] = 0o644
        assert not validator.is_valid(data)


def test_daily_upgrades_leave_the_driver_and_the_services_alone(fleet: Path) -> None:
    written = yaml.safe_load(plan(fleet)["cloud_init"][NODE])["write_files"]
    files = {file["path"]: file["content"] for file in written}

    def output(*command: str) -> str:
        return subprocess.run([program(command[0]), *command[1:]], check=True, capture_output=True, text=True).stdout

    (fleet / "apt.conf").write_text(files["/etc/apt/apt.conf.d/51helixflow"])
    kept = output("apt-config", f"-c={fleet}/apt.conf", "dump", "--format=%v ", "Unattended-Upgrade::Package-Blacklist")
    packages = ["libnvidia-compute-580-server", "nvidia-dkms-580-server-open", "linux-aws", "libc6", "openssh-server"]
    assert [name for name in packages if not re.match("|".join(kept.split()), name)] == ["libc6", "openssh-server"]
    spared = 'for $unit (@ARGV) { print "$unit " if grep { $unit =~ $_ } keys %{$nrconf{override_rc}} }'
    units = ["helixflow-coordinator.service", "helixflow-node.service"]
    script = files["/etc/needrestart/conf.d/helixflow.conf"] + spared
    assert output("perl", "-e", script, "ssh.service", *units).split() == units


def test_nodes_install_vllm_once_and_use_it(fleet: Path, tmp_path: Path) -> None:
    planned = plan(fleet, package_url=PACKAGE_URL, package_sha256=PACKAGE_SHA256, vllm_version="0.35.0")
    with running_cloud("aws", planned, tmp_path) as running:
        node = running.machine(NODE)
        # Without a coordinator, each boot ends after the installation.
        for _ in range(2):
            assert "gave up on join_or_found" in node.give_up()
        assert [node.calls().count(call) for call in ("vllm==0.35.0", "download-kernels")] == [1, 1]
        assert "ENGINES='[\"vllm\"]'" in (node.folder / "helixflow/settings.env").read_text()
    assert "ENGINES" not in planned["cloud_init"][FOUNDER]


@pytest.fixture(params=CLOUDS)
def cloud(request: pytest.FixtureRequest, fleet: Path, tmp_path: Path) -> Iterator[Cloud]:
    settings = {"node": {"threads": "1", "simulated.boards": "2"}}
    planned = plan(fleet, request.param, package_url=PACKAGE_URL, package_sha256=PACKAGE_SHA256, settings=settings)
    with running_cloud(request.param, planned, tmp_path) as running:
        yield running


def members(coordinator: Machine) -> dict[int, str]:
    listed = json.loads(coordinator.run("operate", "coordinator", "list", "--json"))["members"]
    return {member["id"]: member["region"] for member in listed if member["role"] in ("leader", "voter")}


def test_nodes_and_operators_join_with_tokens_that_only_the_store_sees(cloud: Cloud) -> None:
    founder, node = cloud.machine(FOUNDER), cloud.machine(NODE)
    cloud.boot(node, founder)
    assert "nvidia-headless" in node.calls()
    assert "nvidia" not in founder.calls()
    assert "enable --now helixflow-tokens.timer" in founder.calls()
    assert cloud.count_writes(founder.renew) == 3
    assert "you are now an admin of cluster helixflow-default" in cloud.join_as_operator(founder)

    def nodes() -> list[tuple[str, str, int]]:
        status = json.loads(founder.run("operate", "status", "--json"))
        return [(one["region"], one["zone"], len(one["boards"])) for one in status["nodes"]]

    wait_until("the node reports with its settings", lambda: nodes() == [("east", "1", 2)])
    seen = "".join(one.calls() + one.log.read_text() for one in (founder, node))
    assert [secret for secret in cloud.secrets_given() if secret in seen] == []
    assert cloud.refused == []
    if cloud.name == "gcp":
        assert all(
            len(versions) == len(cloud.destroyed[role]) + 1 for role, versions in cloud.versions.items() if versions
        )


@pytest.mark.parametrize("cloud", ["aws"], indirect=True)
def test_a_cluster_forms_and_a_replaced_founder_joins_it(cloud: Cloud) -> None:
    founder, second, third = (cloud.machine(name) for name in (FOUNDER, SECOND, THIRD))
    cloud.boot(third, second, founder)
    # A follower learns of a vote later than the leader, and a join that is repeated skips an id.
    all_regions = ["east", "north", "west"]
    wait_until("all three vote", lambda: sorted(members(second).values()) == all_regions)
    before = members(second)
    assert before[1] == "west"

    founder.destroy()
    replacement = cloud.machine(FOUNDER)
    cloud.boot(replacement)
    wait_until("the replacement votes", lambda: sorted(members(second).values()) == all_regions)
    assert before.keys() - members(second).keys() == {1}
    assert "helixflow init" in founder.calls()
    assert "helixflow init" not in replacement.calls()

    # The timers of all coordinators fire. An election meanwhile changes the count, hence the wait.
    timers = [replacement.renew, second.renew, third.renew]
    wait_until("only the leader renews shared tokens", lambda: sorted(map(cloud.count_writes, timers)) == [1, 1, 3])
    cloud.boot(cloud.machine(NODE))


@pytest.mark.parametrize("cloud", ["aws"], indirect=True)
def test_a_node_can_join_no_other_region_than_its_own(cloud: Cloud) -> None:
    cloud.boot(cloud.machine(FOUNDER))
    node = cloud.machine(NODE)
    # A node that has joined then does not wait for its service.
    (node.folder / "started").touch()
    facts = Path(node.moved("/etc/helixflow/machine.env"))
    facts.write_text(facts.read_text().replace("REGION='east'", "REGION='west'"))
    assert "east" in node.give_up()
    facts.write_text(facts.read_text().replace("ACCOUNT='node2'", "ACCOUNT='node'"))
    assert "the secret store cannot be read" in node.give_up()


def test_nobody_founds_a_cluster_where_there_may_be_one(cloud: Cloud) -> None:
    founder, second = cloud.machine(FOUNDER), cloud.machine(SECOND)
    assert "has no token yet" in second.give_up()
    for cloud.broken in ("store", "metadata"):
        assert "the secret store cannot be read" in founder.give_up()
    cloud.broken = None
    with second.occupy_port():
        assert f"the secret store is empty, but {second.address}:7100 runs" in founder.give_up()
    cloud.versions["coordinator"].append(f"coordinator.{'0' * 32}.{'0' * 32}")
    assert "no coordinator has let this machine join" in founder.give_up()
    assert "helixflow init" not in founder.calls() + second.calls()


@pytest.mark.parametrize("cloud", ["aws"], indirect=True)
def test_another_package_is_not_installed(cloud: Cloud) -> None:
    cloud.package = b"another package"
    node = cloud.machine(NODE)
    assert "correct package_url or package_sha256" in node.give_up()
    assert "apt-get" not in node.calls()


@pytest.mark.parametrize("cloud", ["aws"], indirect=True)
def test_a_reboot_repeats_nothing_but_replaces_a_certificate_that_has_ended(cloud: Cloud) -> None:
    founder, node = cloud.machine(FOUNDER), cloud.machine(NODE)
    # Its service never runs, so that the cluster need not first find it lost.
    node.starts_services = False
    cloud.boot(founder, node)
    before = founder.calls() + node.calls()
    cloud.boot(founder, node)
    for once in ("apt-get", "helixflow init", "helixflow join"):
        assert (founder.calls() + node.calls()).count(once) == before.count(once) > 0
    ended = node.end_certificate()
    cloud.boot(node)
    assert node.certificate.read_bytes() != ended


@pytest.mark.skipif("HELIXFLOW_TEST_PROVIDERS" not in os.environ, reason="make verify-terraform has the providers")
@pytest.mark.parametrize("name", CLOUDS)
def test_a_module_fits_its_provider_and_keeps_its_promises_with_a_mock_of_it(name: str, tmp_path: Path) -> None:
    module = Path(shutil.copytree(MODULES, tmp_path / "modules", symlinks=True)) / name
    checks = Path(shutil.copy(Path(__file__).parent / "terraform" / f"{name}.tftest.hcl", module)).read_text()
    # A real provider would look for credentials, and call its cloud.
    (provider,) = re.findall(r'^provider "(\w+)"', (module / "main.tf").read_text(), re.MULTILINE)
    assert f'\nmock_provider "{provider}" {{' in checks
    assert "alias" not in checks
    (own,) = [example for example in EXAMPLES if example.startswith(f"# {name}\n")]
    (module / "terraform.tfvars").write_text(EXAMPLES[0] + own)
    terraform(module, "init", f"-plugin-dir={Path(os.environ['HELIXFLOW_TEST_PROVIDERS']).absolute()}")
    assert "Warning" not in terraform(module, "validate")
    runs = len(re.findall(r'^run "', checks, re.MULTILINE))
    assert f"{runs} passed, 0 failed" in terraform(module, "test")
