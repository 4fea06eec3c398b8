package helixflow.residency

title := "Requests, usage records and replicas stay in their permitted regions"

controls := ["SOC 2 CC6.7", "GDPR Art. 44"]

evidence := ["restricted_usage", "replicas"]

violations contains sprintf("requests of %s were served in %s against its restriction", [usage.tenant, region]) if {
	some usage in input.restricted_usage
	some region in usage.served_in
	is_forbidden(region, usage.permitted_then)
}

violations contains sprintf("%s: records of %s are in %s, which it does not permit", [usage.place, usage.tenant, usage.kept_in]) if {
	some usage in input.restricted_usage
	is_forbidden(usage.kept_in, usage.permitted_now)
}

violations contains sprintf("%s of %s runs in %s, which the model does not permit", [replica.id, replica.model, region]) if {
	some replica in input.replicas
	some region in replica.regions
	is_forbidden(region, replica.permitted_regions)
}

is_forbidden(region, permitted) if {
	count(permitted) > 0
	not region in permitted
}
