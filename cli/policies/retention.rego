package helixflow.retention

title := "Records, scheduled backups, cached answers and KV caches are removed in time"

controls := ["SOC 2 C1.2", "SOC 2 P4.2", "GDPR Art. 5(1)(e)"]

evidence := ["record_stores", "backup_stores", "coordinators", "kv_cache_disks"]

day := 86400000

stores := array.concat(input.record_stores, input.backup_stores)

violations contains sprintf("%s: the retention of %v days is too long: lower retention_days", [store.name, store.retention_days]) if {
	some store in stores
	store.retention_days > data.settings.max_retention_days
}

# What has expired is removed once a day, and a restore to the beginning of the retention needs the backup before it.
violations contains sprintf("%s: something is older than the retention: see the coordinators' logs", [store.name]) if {
	some store in stores
	store.oldest_unix_ms != null
	grace := (2 * day) + (object.get(store, "interval_s", 0) * 1000)
	store.oldest_unix_ms < (input.cluster.now_unix_ms - (store.retention_days * day)) - grace
}

violations contains sprintf("%s caches answers for too long: lower answer_cache.lifetime_s", [coordinator.name]) if {
	some coordinator in input.coordinators
	coordinator.answer_lifetime_s != null
	coordinator.answer_lifetime_s * 1000 > data.settings.max_retention_days * day
}

violations contains sprintf("%s keeps prompts for too long: lower kv_cache_max_age_s", [disk.name]) if {
	some disk in input.kv_cache_disks
	disk.max_age_s * 1000 > data.settings.max_retention_days * day
}

violations contains sprintf("%s has files that are older than kv_cache_max_age_s: see the node's log", [disk.name]) if {
	some disk in input.kv_cache_disks
	disk.oldest_unix_ms != null
	disk.oldest_unix_ms < (input.cluster.now_unix_ms - (disk.max_age_s * 1000)) - day
}
