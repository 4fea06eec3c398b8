{{- /* Mistakes in the values that values.schema.json cannot name. This file renders nothing. */ -}}
{{- $inMesh := eq .Values.identity.provider "istio" -}}
{{- $isBuiltIn := eq .Values.identity.provider "built-in" -}}
{{- $isExposed := .Values.coordinators.expose.domain -}}
{{- if not .Values.region -}}
{{- fail "region is missing: name this region, as in --set region=eu-1" -}}
{{- end -}}
{{- if not .Values.image.repository -}}
{{- fail "image.repository is missing: build and push the image as docs/operate/kubernetes.md shows, and name it" -}}
{{- end -}}
{{- if gt (len (include "helixflow.coordinators" .)) 52 -}}
{{- fail "release and region have more than 39 characters together, too many for the names of pods: shorten one" -}}
{{- end -}}
{{- if and $inMesh $isExposed -}}
{{- fail "coordinators.expose would bypass the mesh: remove it, and join the regions into one mesh" -}}
{{- end -}}
{{- if and $inMesh (gt (int .Values.identity.hours) 2160) -}}
{{- fail "identity.hours is more than Istio grants: give at most 2160" -}}
{{- end -}}
{{- if ne .Values.service.type "ClusterIP" -}}
{{- if $inMesh -}}
{{- fail "service.type admits callers from outside the mesh, which the sidecars refuse: keep ClusterIP, and use a gateway of Istio" -}}
{{- end -}}
{{- if and .Values.networkPolicy.enabled (not (contains "\"ipBlock\"" (toJson .Values.networkPolicy.clients))) -}}
{{- fail "networkPolicy.clients admits only pods, so nobody could use this service.type: add an ipBlock with the clients' addresses" -}}
{{- end -}}
{{- end -}}
{{- if and .Values.networkPolicy.enabled (or .Values.join $isExposed) (not .Values.networkPolicy.regions) -}}
{{- fail "networkPolicy.regions is empty, so no other region could connect: add their addresses" -}}
{{- end -}}
{{- if and $isBuiltIn (or .Values.join $isExposed) (not (dig "builtIn" "secretName" "" .Values.identity)) -}}
{{- fail "identity.builtIn.secretName is missing: name a Secret whose key `coordinator` is the same in all regions" -}}
{{- end -}}
{{- /* The volumes of the coordinators hold the CA, or none. Without a cluster to ask, as in `helm template`, this finds nothing. */ -}}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace (include "helixflow.coordinators" .)).data -}}
{{- if ne $isBuiltIn (contains "enrollment_secrets" (toJson .)) -}}
{{- fail "identity.provider cannot change to built-in or from it: keep this release's provider, or install a new cluster" -}}
{{- end -}}
{{- end -}}
{{- if and (not $inMesh) (not $isBuiltIn) (or .Values.join $isExposed) (not .Values.identity.certManager.issuerRef.name) -}}
{{- fail "identity.certManager.issuerRef is missing: name an issuer whose authority is the same in all regions" -}}
{{- end -}}
{{- $drainKey := "(?m)^\\s*drain_timeout_s\\s*=" -}}
{{- if regexMatch $drainKey .Values.coordinators.config -}}
{{- fail "coordinators.config has drain_timeout_s, which the pods' grace period must match: set coordinators.drainTimeoutSeconds instead" -}}
{{- end -}}
{{- range $name, $pool := .Values.nodes.pools -}}
{{- if regexMatch $drainKey (dig "config" "" $pool) -}}
{{- fail (printf "nodes.pools.%s.config has drain_timeout_s, which the pods' grace period must match: set nodes.drainTimeoutSeconds instead" $name) -}}
{{- end -}}
{{- if and (dig "enabled" true $pool) (not $.Values.nodes.setClocks) (ne $pool.vendor "none") (not $pool.gpus) -}}
{{- fail (printf "nodes.pools.%s.gpus is missing: a pod without privileges sees only the GPUs that it reserves. Give their number, or set enabled to false" $name) -}}
{{- end -}}
{{- if and $pool.gpus (eq $pool.vendor "none") -}}
{{- fail (printf "nodes.pools.%s.gpus needs a vendor: name nvidia or amd" $name) -}}
{{- end -}}
{{- end -}}
{{- if and (not .Values.nodes.setClocks) (eq .Values.nodes.hostPath "/var/lib/helixflow") -}}
{{- fail "nodes.hostPath belongs to root: without setClocks, set it to \"\" or to another folder that belongs to the user 65532" -}}
{{- end -}}
{{- if and .Values.nodes.setClocks (not .Values.nodes.hostPath) -}}
{{- fail "nodes.hostPath is empty, so the clock limits of a killed pod would stay: name a folder, or set nodes.setClocks to false" -}}
{{- end -}}
