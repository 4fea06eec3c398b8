package helixflow.key_rotation

title := "The CA, the signing key, record keys and API keys are replaced in time"

controls := ["SOC 2 CC6.1", "GDPR Art. 32(1)(a)"]

evidence := ["cluster_keys", "api_keys", "record_stores"]

max_age := data.settings.max_key_days * 86400000

violations contains sprintf("the %s is older than %v days: replace it", [key.name, data.settings.max_key_days]) if {
	some key in input.cluster_keys
	key.since_unix_ms < input.cluster.now_unix_ms - max_age
}

violations contains sprintf("%s: its key is older than %v days: put a new one first", [store.name, data.settings.max_key_days]) if {
	some store in input.record_stores
	store.key_since_unix_ms != null
	store.key_since_unix_ms < input.cluster.now_unix_ms - max_age
}

violations contains sprintf("API key %s does not expire within %v days: replace it, with --days", [key.id, data.settings.max_key_days]) if {
	some key in input.api_keys
	not expires_in_time(key.expires_unix_ms)
}

expires_in_time(time) if {
	time != null
	time <= input.cluster.now_unix_ms + max_age
}
