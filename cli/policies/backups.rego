package helixflow.backups

title := "There is a recent backup, and it can be downloaded and decoded"

controls := ["SOC 2 A1.2", "SOC 2 A1.3", "GDPR Art. 32(1)(c)"]

evidence := ["coordinators", "backup_stores"]

violations contains sprintf("%s takes no backups when it leads: set backups.store", [coordinator.name]) if {
	some coordinator in input.coordinators
	not coordinator.takes_backups
}

violations contains sprintf("%s: none is from the last %v hours: see the leader's log", [store.name, hours]) if {
	hours := data.settings.max_backup_age_hours
	some store in input.backup_stores
	not is_recent(store.newest_unix_ms, hours)
}

violations contains sprintf("%s: the newest cannot be restored: %s", [store.name, store.restore_error]) if {
	some store in input.backup_stores
	store.restore_error != null
}

is_recent(time, hours) if {
	time != null
	time >= input.cluster.now_unix_ms - (hours * 3600000)
}
