"""Renders the charts, in six configurations and as Argo CD would."""

import functools
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from kubelet import Resource
from processes import PATIENCE_SECONDS, ROOT, program

FOLDER = ROOT / "cluster-configs/kubernetes"
COMMIT = "1234567890" * 4
CLIENT = "cluster.local/ns/shop/sa/frontend"
OPERATOR = "cluster.local/ns/tools/sa/deployer"

REQUIRED = {"region": "eu-1", "image": {"repository": "registry.example/helixflow"}}
BETWEEN_REGIONS = """
coordinators: {expose: {domain: helixflow.example, annotations: {owner: platform}}}
identity: {certManager: {issuerRef: {kind: ClusterIssuer, name: fleet}, operators: [ann]}}
networkPolicy: {regions: [{ipBlock: {cidr: 10.0.0.0/8}}]}
"""
UNPRIVILEGED = """
nodes:
  setClocks: false
  hostPath: ""
  pools: {nvidia: {gpus: 8, config: "threads = 1"}, amd: {gpus: 8, groups: [44, 109]}}
"""
BUILT_IN = "identity: {provider: built-in}"
CONFIGURATIONS = {
    "default": ["{}"],
    "built-in": [BUILT_IN, "deployments: {chat: {model: Qwen/Qwen3-8B}}"],
    "unprivileged": [UNPRIVILEGED],
    "istio": [f"identity: {{provider: istio, istio: {{clients: [{CLIENT}], operators: [{OPERATOR}]}}}}"],
    "further region": [
        BETWEEN_REGIONS,
        "{region: us-1, join: ['helixflow-coordinator-eu-1-0.helixflow.example:7100'], coordinators: {ids: [4, 5]}}",
    ],
    "everything": [
        """
        ipv6: true
        image: {tag: "1", pullSecrets: [registry]}
        monitoring: {prometheus: true, dashboards: true, labels: {release: prometheus}}
        sentry: {secretName: sentry}
        deployments: {chat: {model: Qwen/Qwen3-8B}}
        service: {type: LoadBalancer, annotations: {owner: platform}}
        networkPolicy: {clients: [{ipBlock: {cidr: 192.0.2.0/24}}]}
        identity: {hours: 24, certManager: {dnsNames: [llm.example]}}
        env: [{name: HTTPS_PROXY, value: "http://127.0.0.1:9"}]
        volumes: [{name: models, persistentVolumeClaim: {claimName: models}}]
        volumeMounts: [{name: models, mountPath: /models, readOnly: true}]
        coordinators:
          ids: [1, 2, 3, 4, 5]
          storageClassName: fast
          priorityClassName: high
          nodeSelector: {pool: system}
          tolerations: [{key: system, operator: Exists}]
          config: "reflection = false\\n[timings]\\nnode_lease_ms = 20_000"
        nodes:
          maxUnavailable: 10%
          priorityClassName: high
          pools:
            nvidia: {image: "registry.example/vllm:1", config: 'zone = "a"', nodeSelector: {zone: a}}
            amd: {enabled: false}
            cpu: {vendor: none, nodeSelector: {pool: cpu}, resources: {limits: {memory: 8Gi}}, config: "memory = 8"}
        """
    ],
}


def merged(base: Any, changes: Any) -> Any:
    if not (isinstance(base, dict) and isinstance(changes, dict)):
        return changes
    return base | {key: merged(base.get(key), value) for key, value in changes.items()}


@functools.cache
def _template(chart: Path, values: str, namespace: str, options: tuple[str, ...]) -> str:
    command = [program("helm"), "template", "helixflow", str(chart), "--namespace", namespace, "--values=-", *options]
    result = subprocess.run(
        command, input=values, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
    )
    if result.returncode != 0:
        raise ValueError(result.stderr)
    return result.stdout


def template(chart: Path, values: str, namespace: str, *options: str) -> list[Resource]:
    return [found for found in yaml.load_all(_template(chart, values, namespace, options), yaml.CSafeLoader) if found]


def render(*values: str) -> list[Resource]:
    """Renders the chart with the required values and these, in YAML."""
    return template(
        FOLDER / "chart", json.dumps(functools.reduce(merged, map(yaml.safe_load, values), REQUIRED)), "llm"
    )


def application_set() -> Resource:
    resource: Resource = yaml.safe_load((FOLDER / "argocd/applicationset.yaml").read_text())
    return resource


def generate(element: Resource) -> Resource:
    """Returns the Application that the ApplicationSet makes of an element of its list."""

    def fill(found: re.Match[str]) -> str:
        return json.dumps(json.dumps(element[found[2]]) if found[1] else element[found[2]])[1:-1]

    text = re.sub(r"{{ (toJson )?\.(\w+) }}", fill, json.dumps(application_set()["spec"]["template"]))
    assert "{{" not in text
    return {"apiVersion": "argoproj.io/v1alpha1", "kind": "Application", **json.loads(text)}


def sync(application: Resource) -> list[Resource]:
    """Returns the resources of an Application."""
    source = application["spec"]["source"]
    build = {"$ARGOCD_APP_REVISION": COMMIT, "$ARGOCD_APP_SOURCE_REPO_URL": source["repoURL"]}
    options = [f"--set-string={one['name']}={build[one['value']]}" for one in source["helm"].get("parameters", [])]
    namespace = application["spec"]["destination"]["namespace"]
    return template(ROOT / source["path"], source["helm"]["values"], namespace, *options)
