# Delivers the chart to each region, one region after another. Change the repository, the image and the list of regions.
#
# RollingSync switches off the automated sync of the Applications that it generates, and repairs no drift. So each of them only
# holds a second Application (./region), which is pinned to a commit and syncs and heals itself. A wave moves that pin.
# Argo CD needs the settings in settings.yaml for this.
apiVersion: argoproj.io/v1alpha1
kind: ApplicationSet
metadata:
  name: helixflow
  namespace: argocd
spec:
  goTemplate: true
  goTemplateOptions: [missingkey=error]
  generators:
    - list:
        # `region` is also the name of the Kubernetes cluster in Argo CD. Ids rise with the waves, since regions join in that order.
        # When the others have joined, give the first region a `join` too: then it never founds a cluster again.
        elements:
          - {region: eu-1, wave: "1", ids: [1, 2, 3], join: []}
          - {region: us-1, wave: "2", ids: [4, 5], join: ["helixflow-coordinator-eu-1-0.helixflow.example:7100"]}
          - {region: ap-1, wave: "3", ids: [6, 7], join: ["helixflow-coordinator-us-1-1.helixflow.example:7100"]}
  strategy:
    type: RollingSync
    rollingSync:
      steps:
        - {maxUpdate: 1, matchExpressions: [{key: helixflow/wave, operator: In, values: ["1"]}]}
        - {maxUpdate: 1, matchExpressions: [{key: helixflow/wave, operator: In, values: ["2"]}]}
        - {maxUpdate: 1, matchExpressions: [{key: helixflow/wave, operator: NotIn, values: ["1", "2"]}]}
  # A region that is deleted from the list by mistake keeps running.
  syncPolicy:
    preserveResourcesOnDeletion: true
  template:
    metadata:
      name: "helixflow-wave-{{ .region }}"
      labels:
        helixflow/wave: "{{ .wave }}"
    spec:
      project: default
      destination: {name: in-cluster, namespace: argocd}
      source:
        repoURL: https://git.example/helixflow.git
        targetRevision: main
        path: cluster-configs/kubernetes/argocd/region
        helm:
          parameters:
            - {name: repository, value: $ARGOCD_APP_SOURCE_REPO_URL, forceString: true}
            - {name: commit, value: $ARGOCD_APP_REVISION, forceString: true}
          values: |
            chart:
              region: {{ .region }}
              join: {{ toJson .join }}
              image: {repository: registry.example/helixflow, tag: 0.2.0}
              coordinators:
                ids: {{ toJson .ids }}
                expose: {domain: helixflow.example}
              identity:
                certManager:
                  issuerRef: {kind: ClusterIssuer, name: helixflow}
              networkPolicy:
                regions: [{ipBlock: {cidr: 10.0.0.0/8}}]
              monitoring: {prometheus: true, dashboards: true}
