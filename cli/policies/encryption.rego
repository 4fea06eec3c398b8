package helixflow.encryption

title := "The APIs, the coordinators' connections and the engines' traffic are encrypted"

controls := ["SOC 2 CC6.7", "GDPR Art. 32(1)(a)"]

evidence := ["coordinators", "networked_engines"]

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

# No engine can encrypt this traffic, which has prompts or their KV caches. A firewall does not change that.
violations contains sprintf("%s on %s %s without encryption: %s", [engine.model, engine.node, traffic[engine.purpose], remedy]) if {
	some engine in input.networked_engines
	remedy := "encrypt that network or keep it private, and exempt this policy"
}

# An engine with the purpose "rendezvous" has an open port, but keeps its traffic on its machine.
traffic := {
	"group": "talks to the other members of its group",
	"prefill": "transfers KV caches between prefill and decode replicas",
	"pulls": "lets other replicas pull its KV cache",
	"own_flags": "talks to other machines by its own flags",
	"external": "is called on another machine",
}
