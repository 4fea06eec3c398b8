package helixflow.completeness

title := "Every coordinator, store and node with engines was examined"

controls := ["SOC 2 CC4.1", "GDPR Art. 32(1)(d)"]

evidence := ["problems"]

violations contains sprintf("%s: %s", [missing.place, missing.problem]) if {
	some missing in input.problems
}
