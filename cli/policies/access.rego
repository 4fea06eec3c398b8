package helixflow.access

title := "Callers of the APIs prove their rights, and only peers reach the engines"

controls := ["SOC 2 CC6.1", "SOC 2 CC6.2", "GDPR Art. 32(1)(b)"]

evidence := ["coordinators", "join_tokens", "kv_cache_disks", "networked_engines"]

violations contains sprintf("%s lets anybody do anything: run `helixflow cluster secure`", [coordinator.name]) if {
	some coordinator in input.coordinators
	not coordinator.requires_tls
}

violations contains sprintf("%s serves programs on its machine without credentials: remove tls.local_plaintext", [coordinator.name]) if {
	some coordinator in input.coordinators
	coordinator.local_plaintext
}

violations contains sprintf("a join token for the role %s is valid for too long: revoke it with `helixflow token revoke`", [token.role]) if {
	some token in input.join_tokens
	token.expires_unix_ms > input.cluster.now_unix_ms + (data.settings.max_join_token_days * 86400000)
}

violations contains sprintf("%s is open to other users of the machine: set the mode of its folders to 700", [disk.name]) if {
	some disk in input.kv_cache_disks
	disk.exposed
}

violations contains sprintf("%s on %s has ports without a key that any machine reaches: %s", [engine.model, engine.node, remedy]) if {
	some engine in input.networked_engines
	not engine.behind_firewall
	remedy := port_remedies[engine.purpose]
}

use_firewall := "set engine_firewall, run `helixflow check` there, and restart the model"

# The node does not know who else reaches an external engine.
port_remedies := {
	"group": use_firewall,
	"prefill": use_firewall,
	"pulls": use_firewall,
	"rendezvous": use_firewall,
	"own_flags": "close them with a firewall of your own, and exempt this policy",
}
