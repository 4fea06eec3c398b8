package helixflow.audit_trail

title := "Requests and actions are recorded, and the records can be read"

controls := ["SOC 2 CC7.2", "GDPR Art. 5(2)"]

evidence := ["coordinators", "record_stores"]

violations contains sprintf("%s records no requests: set records.usage", [coordinator.name]) if {
	some coordinator in input.coordinators
	not coordinator.records_usage
}

violations contains sprintf("%s: records are kept for %v days only: raise records.retention_days", [store.name, store.retention_days]) if {
	some store in input.record_stores
	store.retention_days < data.settings.min_record_days
}

violations contains sprintf("%s: new records displace older ones before their time: raise records.max_mib", [store.name]) if {
	some store in input.record_stores
	store.full
}

violations contains sprintf("%s: %s", [store.name, warning]) if {
	some store in input.record_stores
	some warning in store.warnings
}
