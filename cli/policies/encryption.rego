package helixflow.encryption

title := "Every hop between machines is encrypted"

controls := ["SOC 2 CC6.7", "GDPR Art. 32(1)(a)"]

evidence := ["coordinators"]

violations contains sprintf("%s talks to clients, nodes and coordinators without TLS: run `helixflow cluster secure`", [coordinator.name]) if {
	some coordinator in input.coordinators
	not coordinator.requires_tls
}

violations contains sprintf("%s reaches %s without TLS: change its address", [coordinator.name, connection.to]) if {
	some coordinator in input.coordinators
	some connection in coordinator.connections
	not connection.encrypted
	not connection.local
}
