# Unit tests of cluster-configs/observability/rules.yaml: `promtool test rules rules_test.yaml`.
# Alerts are read from the series ALERTS, so that their texts need not be repeated here. There is one sample a minute.
rule_files: [../../cluster-configs/observability/rules.yaml]
evaluation_interval: 1m
tests:
  - name: three coordinators that report the same raise one alert, in the region of its subject
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", region="eu", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", region="eu", instance="a"}', values: 9x20}
      - {series: 'helixflow_node_lost{cluster="c", region="eu", instance="a", node_id="node-2", region_name="us", address="b:1"}', values: _x5 1x4 stale}
      - {series: 'helixflow_nodes{cluster="c", region="eu", instance="a", region_name="us", health="unreachable"}', values: 0x4 2x15}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", region="eu", instance="b"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", region="eu", instance="b"}', values: 9x20}
      - {series: 'helixflow_node_lost{cluster="c", region="eu", instance="b", node_id="node-2", region_name="us", address="b:1"}', values: _x5 1x4 stale}
      - {series: 'helixflow_nodes{cluster="c", region="eu", instance="b", region_name="us", health="unreachable"}', values: 0x4 2x15}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", region="eu", instance="c"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", region="eu", instance="c"}', values: 9x20}
      - {series: 'helixflow_node_lost{cluster="c", region="eu", instance="c", node_id="node-2", region_name="us", address="b:1"}', values: _x5 1x4 stale}
      - {series: 'helixflow_nodes{cluster="c", region="eu", instance="c", region_name="us", health="unreachable"}', values: 0x4 2x15}
    promql_expr_test:
      - eval_time: 6m
        expr: region:helixflow_nodes:current + 0
        exp_samples:
          - {labels: '{cluster="c", region="us", health="unreachable"}', value: 2}
      - eval_time: 6m
        expr: node:helixflow_node_lost:current + 0
        exp_samples:
          - {labels: '{cluster="c", region="us", node_id="node-2", address="b:1"}', value: 1}
      - {eval_time: 6m, expr: 'ALERTS{alertname="HelixFlowNodeLost", alertstate="firing"}', exp_samples: []}
      - eval_time: 7m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowNodeLost", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="us", node_id="node-2", address="b:1", severity="warning"}', value: 1}
      - {eval_time: 11m, expr: 'ALERTS{alertname="HelixFlowNodeLost", alertstate="firing"}', exp_samples: []}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowNodesUnreachable", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowNodesUnreachable", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="us", health="unreachable", severity="warning"}', value: 1}

  - name: a coordinator that is cut off or lags behind is not believed
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", instance="a"}', values: 9x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="lags"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", instance="lags"}', values: 3x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="cut"}', values: 60+60x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", instance="cut"}', values: 10x20}
      - {series: 'up{job="helixflow-coordinator", cluster="c", instance="a"}', values: 1x20}
      - {series: 'up{job="helixflow-coordinator", cluster="c", instance="cut"}', values: 1x20}
      - {series: 'up{job="helixflow-coordinator", cluster="c", instance="down"}', values: 0x20}
      - {series: 'helixflow_node_lost{cluster="c", instance="lags", node_id="node-1"}', values: 1x20}
      - {series: 'helixflow_node_lost{cluster="c", instance="cut", node_id="node-2"}', values: 1x20}
      - {series: 'helixflow_region_status{cluster="c", instance="cut", region_name="us", status="failed"}', values: 1x20}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="m"}', values: 2x20}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="lags", model="m"}', values: 5x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="m"}', values: 0x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="lags", model="m"}', values: 2x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="cut", model="m"}', values: 7x20}
      - {series: 'helixflow_model_shortfall_replicas{cluster="c", instance="cut", model="m"}', values: 1x20}
    promql_expr_test:
      - eval_time: 1m
        expr: instance:helixflow_raft_quorum_age_seconds:current + 0
        exp_samples:
          - {labels: '{cluster="c", instance="a"}', value: 0}
          - {labels: '{cluster="c", instance="lags"}', value: 0}
      - eval_time: 1m
        expr: instance:helixflow_raft_applied_index:newest + 0
        exp_samples:
          - {labels: '{cluster="c", instance="a"}', value: 9}
      - eval_time: 1m
        expr: model:helixflow_model_desired_replicas:current + 0
        exp_samples:
          - {labels: '{cluster="c", model="m"}', value: 2}
      - eval_time: 1m
        expr: model:helixflow_model_ready_replicas:current + 0
        exp_samples:
          - {labels: '{cluster="c", model="m"}', value: 2}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowNodeLost", alertstate="firing"}', exp_samples: []}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowRegionLost", alertstate="firing"}', exp_samples: []}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowReplicasMissing", alertstate="firing"}', exp_samples: []}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowReplicasUnplaceable", alertstate="firing"}', exp_samples: []}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowNoQuorum", alertstate="firing"}', exp_samples: []}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowCoordinatorCutOff", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowCoordinatorCutOff", alertstate="firing"})
        exp_samples:
          - {labels: '{job="helixflow-coordinator", cluster="c", instance="cut", severity="warning"}', value: 1}

  - name: a cluster without a quorum is noticed, also when its targets vanish
    interval: 1m
    input_series:
      - {series: 'up{job="helixflow-coordinator", cluster="c", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="a"}', values: 0x4 30+60x15}
      - {series: 'up{job="helixflow-coordinator", cluster="gone", instance="a"}', values: 1x4 stale}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="gone", instance="a"}', values: 0x4 stale}
      - {series: 'up{job="helixflow-coordinator", cluster="sound", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="sound", instance="a"}', values: 0x20}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowNoQuorum", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowNoQuorum", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", severity="critical"}', value: 1}
          - {labels: '{cluster="gone", severity="critical"}', value: 1}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowCoordinatorCutOff", alertstate="firing"}', exp_samples: []}

  - name: the quorum is at risk with two of three voters; not with four of five, one of one, or voters that were never scraped
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_voters{cluster="three", instance="a"}', values: 3x20}
      - {series: 'helixflow_raft_applied_index{cluster="three", instance="a"}', values: 9x20}
      - {series: 'helixflow_raft_is_voter{cluster="three", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="three", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="three", instance="b"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="three", instance="b"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="three", instance="c"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="three", instance="c"}', values: 0x4 stale}
      - {series: 'helixflow_raft_is_voter{cluster="three", instance="observer"}', values: 0x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="three", instance="observer"}', values: 0x20}
      - {series: 'helixflow_raft_voters{cluster="five", instance="a"}', values: 5x20}
      - {series: 'helixflow_raft_applied_index{cluster="five", instance="a"}', values: 9x20}
      - {series: 'helixflow_raft_is_voter{cluster="five", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="five", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="five", instance="b"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="five", instance="b"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="five", instance="c"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="five", instance="c"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="five", instance="d"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="five", instance="d"}', values: 0x20}
      - {series: 'helixflow_raft_is_voter{cluster="five", instance="e"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="five", instance="e"}', values: 0x4 stale}
      - {series: 'helixflow_raft_voters{cluster="one", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_applied_index{cluster="one", instance="a"}', values: 9x20}
      - {series: 'helixflow_raft_is_voter{cluster="one", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="one", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_voters{cluster="regional", instance="a"}', values: 3x20}
      - {series: 'helixflow_raft_applied_index{cluster="regional", instance="a"}', values: 9x20}
      - {series: 'helixflow_raft_is_voter{cluster="regional", instance="a"}', values: 1x20}
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="regional", instance="a"}', values: 0x20}
    promql_expr_test:
      - eval_time: 6m
        expr: cluster:helixflow_raft_voters:current{cluster="three"} + 0
        exp_samples:
          - {labels: '{cluster="three"}', value: 3}
      - eval_time: 6m
        expr: cluster:helixflow_raft_voters_in_contact:sum{cluster="three"} + 0
        exp_samples:
          - {labels: '{cluster="three"}', value: 2}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowQuorumAtRisk", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowQuorumAtRisk", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="three", severity="critical"}', value: 1}

  - name: elections count once for all coordinators
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_term{cluster="c", instance="a"}', values: 1+1x9}
      - {series: 'helixflow_raft_term{cluster="c", instance="b"}', values: 1+1x9}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowFrequentElections", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowFrequentElections", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", severity="warning"}', value: 1}

  - name: a lost region wakes somebody unless an operator has declared it lost
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="a"}', values: 0x9}
      - {series: 'helixflow_raft_applied_index{cluster="c", instance="a"}', values: 9x9}
      - {series: 'helixflow_region_status{cluster="c", instance="a", region_name="us", status="failed"}', values: 0x4 1x4}
      - {series: 'helixflow_region_set_by_operator{cluster="c", instance="a", region_name="us"}', values: 0x9}
      - {series: 'helixflow_region_status{cluster="c", instance="a", region_name="drill", status="failed"}', values: 0x4 1x4}
      - {series: 'helixflow_region_set_by_operator{cluster="c", instance="a", region_name="drill"}', values: 0x4 1x4}
    promql_expr_test:
      - eval_time: 6m
        expr: region:helixflow_region_status:current + 0
        exp_samples:
          - {labels: '{cluster="c", region="us", status="failed"}', value: 1}
          - {labels: '{cluster="c", region="drill", status="failed"}', value: 1}
      - eval_time: 6m
        expr: region:helixflow_region_set_by_operator:current + 0
        exp_samples:
          - {labels: '{cluster="c", region="us"}', value: 0}
          - {labels: '{cluster="c", region="drill"}', value: 1}
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowRegionLost", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowRegionLost", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="us", status="failed", severity="critical"}', value: 1}

  - name: a model is unavailable only if it has served, is wanted, and none of its versions is ready
    interval: 1m
    input_series:
      - {series: 'helixflow_raft_quorum_age_seconds{cluster="c", instance="a"}', values: 0x20}
      - {series: 'helixflow_raft_applied_index{cluster="c", instance="a"}', values: 9x20}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="m", version="1"}', values: 2x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="m", version="1"}', values: 2x4 0x15}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="new", version="1"}', values: 1x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="new", version="1"}', values: 0x20}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="waking", version="1"}', values: 1x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="waking", version="1"}', values: 1x4 0x15}
      - {series: 'helixflow_model_min_replicas{cluster="c", instance="a", model="waking"}', values: 0x20}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="off", version="1"}', values: 1x4 0x15}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="off", version="1"}', values: 1x4 0x15}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="next", version="1"}', values: 1x4 0x15}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="next", version="1"}', values: 1x4 0x15}
      - {series: 'helixflow_model_desired_replicas{cluster="c", instance="a", model="next", version="2"}', values: 1x20}
      - {series: 'helixflow_model_ready_replicas{cluster="c", instance="a", model="next", version="2"}', values: 1x20}
      - {series: 'helixflow_model_shortfall_replicas{cluster="c", instance="a", model="m", version="1", reason="too-hot"}', values: _x5 2x15}
    promql_expr_test:
      - eval_time: 6m
        expr: model:helixflow_model_shortfall_replicas:current + 0
        exp_samples:
          - {labels: '{cluster="c", model="m", version="1", reason="too-hot"}', value: 2}
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowModelUnavailable", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowModelUnavailable", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="m", severity="critical"}', value: 1}
      - {eval_time: 9m, expr: 'ALERTS{alertname="HelixFlowReplicasUnplaceable", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowReplicasUnplaceable", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="m", version="1", reason="too-hot", severity="warning"}', value: 1}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowReplicasMissing", alertstate="firing"}', exp_samples: []}
      - eval_time: 20m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowReplicasMissing", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="m", version="1", severity="warning"}', value: 1}
          - {labels: '{cluster="c", model="new", version="1", severity="warning"}', value: 1}
          - {labels: '{cluster="c", model="waking", version="1", severity="warning"}', value: 1}

  - name: late first tokens burn the budget fast at 20 %, slowly at 10 %, and not at 1 %, when idle or with a few requests
    interval: 1m
    input_series:
      - {series: 'gen_ai_server_time_to_first_token_count{cluster="c", gen_ai_request_model="fast"}', values: 0+600x90}
      - {series: 'gen_ai_server_time_to_first_token_bucket{cluster="c", gen_ai_request_model="fast", le="2.5"}', values: 0+480x60 29400+600x29}
      - {series: 'gen_ai_server_time_to_first_token_count{cluster="c", gen_ai_request_model="slow"}', values: 0+600x90}
      - {series: 'gen_ai_server_time_to_first_token_bucket{cluster="c", gen_ai_request_model="slow", le="2.5"}', values: 0+540x90}
      - {series: 'gen_ai_server_time_to_first_token_count{cluster="c", gen_ai_request_model="sound"}', values: 0+600x90}
      - {series: 'gen_ai_server_time_to_first_token_bucket{cluster="c", gen_ai_request_model="sound", le="2.5"}', values: 0+594x90}
      - {series: 'gen_ai_server_time_to_first_token_count{cluster="c", gen_ai_request_model="idle"}', values: 5x90}
      - {series: 'gen_ai_server_time_to_first_token_bucket{cluster="c", gen_ai_request_model="idle", le="2.5"}', values: 0x90}
      - {series: 'gen_ai_server_time_to_first_token_count{cluster="c", gen_ai_request_model="few"}', values: 0x30 1x59}
      - {series: 'gen_ai_server_time_to_first_token_bucket{cluster="c", gen_ai_request_model="few", le="2.5"}', values: 0x90}
    promql_expr_test:
      - eval_time: 1h
        expr: round(model:helixflow_first_tokens:rate5m{model="fast"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 10}
      - eval_time: 1h
        expr: round(model:helixflow_late_first_tokens:rate5m{model="fast"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 2}
      - eval_time: 1h
        expr: model:helixflow_late_first_tokens:budget{model="fast"} + 0
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 0.01}
      - eval_time: 1h
        expr: round(model:helixflow_late_first_tokens:burnrate5m{model=~"fast|idle"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 20}
      - eval_time: 1h
        expr: round(model:helixflow_late_first_tokens:burnrate30m{model=~"fast|idle"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 20}
      - eval_time: 1h
        expr: round(model:helixflow_late_first_tokens:burnrate1h{model=~"fast|idle"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 20}
      - eval_time: 1h
        expr: round(model:helixflow_late_first_tokens:burnrate6h{model=~"fast|idle"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="fast"}', value: 20}
      - {eval_time: 2m, expr: 'ALERTS{alertname="HelixFlowFirstTokenFastBurn", alertstate="firing"}', exp_samples: []}
      - eval_time: 1h
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowFirstTokenFastBurn", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="fast", severity="critical"}', value: 1}
      - {eval_time: 65m, expr: 'ALERTS{alertname="HelixFlowFirstTokenFastBurn", alertstate="firing"}', exp_samples: []}
      - {eval_time: 15m, expr: 'ALERTS{alertname="HelixFlowFirstTokenSlowBurn", alertstate="firing"}', exp_samples: []}
      - eval_time: 90m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowFirstTokenSlowBurn", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="slow", severity="warning"}', value: 1}

  - name: failures count unless clients cause them or they are few
    interval: 1m
    input_series:
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="m", outcome="ok"}', values: 0+540x20}
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="m", outcome="unavailable"}', values: 0+60x20}
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="misused", outcome="invalid_argument"}', values: 0+600x20}
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="rare", outcome="error"}', values: 0x4 1x4 2x10}
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="sound", outcome="ok"}', values: 0+588x20}
      - {series: 'helixflow_gateway_requests_total{cluster="c", model="sound", outcome="error"}', values: 0+12x20}
    promql_expr_test:
      - eval_time: 10m
        expr: round(model:helixflow_requests:rate5m{model="m"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="m"}', value: 10}
      - eval_time: 10m
        expr: round(model:helixflow_failed_requests:rate5m{model=~"m|misused"}, 0.01)
        exp_samples:
          - {labels: '{cluster="c", model="m"}', value: 1}
          - {labels: '{cluster="c", model="misused"}', value: 0}
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowRequestsFailing", alertstate="firing"}', exp_samples: []}
      - eval_time: 12m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowRequestsFailing", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="m", severity="critical"}', value: 1}

  - name: full queues are an overload, and quotas are none
    interval: 1m
    input_series:
      - {series: 'helixflow_gateway_requests_total{cluster="full", model="m", outcome="ok"}', values: 0+540x20}
      - {series: 'helixflow_gateway_requests_total{cluster="full", model="m", outcome="resource_exhausted"}', values: 0+60x20}
      - {series: 'helixflow_quota_refusals_total{cluster="full"}', values: 0x20}
      - {series: 'helixflow_gateway_requests_total{cluster="limited", model="m", outcome="ok"}', values: 0+540x20}
      - {series: 'helixflow_gateway_requests_total{cluster="limited", model="m", outcome="resource_exhausted"}', values: 0+60x20}
      - {series: 'helixflow_quota_refusals_total{cluster="limited"}', values: 0+60x20}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowOverloaded", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowOverloaded", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="full", severity="critical"}', value: 1}

  - name: the queue of a split replica counts once, and that of a loading one not at all
    interval: 1m
    input_series:
      - {series: 'helixflow_queue_depth{cluster="c", instance="a", model="m", replica="1"}', values: 6x20}
      - {series: 'helixflow_replica_ready{cluster="c", instance="a", model="m", replica="1"}', values: 1x20}
      - {series: 'helixflow_queue_depth{cluster="c", instance="b", model="m", replica="1"}', values: 0x20}
      - {series: 'helixflow_replica_ready{cluster="c", instance="b", model="m", replica="1"}', values: 1x20}
      - {series: 'helixflow_queue_depth{cluster="c", instance="c", model="m", replica="2"}', values: 0x20}
      - {series: 'helixflow_replica_ready{cluster="c", instance="c", model="m", replica="2"}', values: 0x20}
      - {series: 'helixflow_queue_depth{cluster="c", instance="a", model="short", replica="3"}', values: 4x20}
      - {series: 'helixflow_replica_ready{cluster="c", instance="a", model="short", replica="3"}', values: 1x20}
    promql_expr_test:
      - eval_time: 1m
        expr: model:helixflow_queue_depth:avg + 0
        exp_samples:
          - {labels: '{cluster="c", model="m"}', value: 6}
          - {labels: '{cluster="c", model="short"}', value: 4}
      - {eval_time: 9m, expr: 'ALERTS{alertname="HelixFlowQueuesLong", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowQueuesLong", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", model="m", severity="warning"}', value: 1}

  - name: Redis is down once for a region
    interval: 1m
    input_series:
      - {series: 'helixflow_redis_up{cluster="c", region="eu", instance="a"}', values: 1 0x9}
      - {series: 'helixflow_redis_up{cluster="c", region="eu", instance="b"}', values: 1 0x9}
      - {series: 'helixflow_redis_up{cluster="c", region="us", instance="c"}', values: 1x10}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowRedisDown", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowRedisDown", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="eu", severity="warning"}', value: 1}

  - name: records and backups have nowhere to go, while another region's database is no alert
    interval: 1m
    input_series:
      - {series: 'helixflow_records_database{cluster="c", region="eu", instance="a", database="eu"}', values: 1 0x20}
      - {series: 'helixflow_records_database{cluster="c", region="eu", instance="a", database="us"}', values: 0 1x5 0x14}
      - {series: 'helixflow_records_dropped_bytes_total{cluster="c", region="eu", instance="a"}', values: 0x14 4096x5}
      - {series: 'helixflow_records_write_errors_total{cluster="c", region="eu", instance="a"}', values: 0x20}
      - {series: 'helixflow_backup_errors_total{cluster="c", region="eu", instance="a"}', values: 0+2x20}
    promql_expr_test:
      - {eval_time: 11m, expr: 'ALERTS{alertname="HelixFlowDatabaseDown", alertstate="firing"}', exp_samples: []}
      - eval_time: 12m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDatabaseDown", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="eu", severity="warning"}', value: 1}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowRecordsLost", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowRecordsLost", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="eu", instance="a", severity="warning"}', value: 1}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowBackupsFailing", alertstate="firing"}', exp_samples: []}
      - eval_time: 17m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowBackupsFailing", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", severity="warning"}', value: 1}

  - name: a database falls behind and stops receiving, and a region is removed
    interval: 1m
    input_series:
      - {series: 'helixflow_records_replication_up{cluster="c", instance="a", database="eu", subscriber="us"}', values: 1x4 0x30}
      - {series: 'helixflow_records_replication_up{cluster="c", instance="b", database="eu", subscriber="us"}', values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN}
      - {series: 'helixflow_records_replication_up{cluster="c", instance="a", database="us", subscriber="eu"}', values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN}
      - {series: 'helixflow_records_replication_lag_bytes{cluster="c", instance="a", database="eu", subscriber="us"}', values: 0+500000000x35}
      - {series: 'helixflow_records_unused_slots{cluster="c", instance="a", database="eu"}', values: 0 1x35}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowDatabaseReplicationDown", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDatabaseReplicationDown", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", database="eu", subscriber="us", severity="warning"}', value: 1}
      - {eval_time: 17m, expr: 'ALERTS{alertname="HelixFlowDatabaseReplicationLag", alertstate="firing"}', exp_samples: []}
      - eval_time: 18m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDatabaseReplicationLag", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", database="eu", subscriber="us", severity="warning"}', value: 1}
      - {eval_time: 30m, expr: 'ALERTS{alertname="HelixFlowDatabaseSlotUnused", alertstate="firing"}', exp_samples: []}
      - eval_time: 31m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDatabaseSlotUnused", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", database="eu", severity="warning"}', value: 1}

  - name: a disk fills up, and a machine is cloned
    interval: 1m
    input_series:
      - {series: 'helixflow_disk_free_bytes{cluster="c", instance="a"}', values: 600000000x4 500000000x5}
      - {series: 'helixflow_duplicate_nodes{cluster="c", instance="a"}', values: 0x4 1x5}
      - {series: 'helixflow_duplicate_nodes{cluster="c", instance="b"}', values: 0x4 1x5}
    promql_expr_test:
      - {eval_time: 6m, expr: 'ALERTS{alertname="HelixFlowDiskLow", alertstate="firing"}', exp_samples: []}
      - eval_time: 7m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDiskLow", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", instance="a", severity="warning"}', value: 1}
      - {eval_time: 6m, expr: 'ALERTS{alertname="HelixFlowDuplicateNode", alertstate="firing"}', exp_samples: []}
      - eval_time: 7m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowDuplicateNode", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", severity="warning"}', value: 1}

  - name: one power budget is exceeded, one is below its floor, and one is only cut
    interval: 1m
    input_series:
      - {series: 'helixflow_power_budget_watts{cluster="c", scope="a"}', values: 700x9}
      - {series: 'helixflow_power_draw_watts{cluster="c", scope="a"}', values: 690x4 900x4}
      - {series: 'helixflow_power_budget_watts{cluster="c", scope="b"}', values: 700x9}
      - {series: 'helixflow_power_floor_watts{cluster="c", scope="b"}', values: 300x4 900x4}
      - {series: 'helixflow_power_budget_watts{cluster="c", scope="cut"}', values: 900x4 700x4}
      - {series: 'helixflow_power_draw_watts{cluster="c", scope="cut"}', values: 890x5 690x3}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowPowerBudgetNotMet", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowPowerBudgetNotMet", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", scope="a", severity="critical"}', value: 1}
          - {labels: '{cluster="c", scope="b", severity="critical"}', value: 1}

  - name: a GPU that moves between hot and critical stays hot
    interval: 1m
    input_series:
      - {series: 'helixflow_gpu_band{instance="n", board="0", band="hot"}', values: 1x4 0x4 1x10}
      - {series: 'helixflow_gpu_band{instance="n", board="0", band="critical"}', values: 0x4 1x4 0x10}
      - {series: 'helixflow_gpu_band{instance="n", board="1", band="warm"}', values: 1x20}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowGpuOverheating", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuOverheating", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="critical"}', value: 1}
      - {eval_time: 10m, expr: 'ALERTS{alertname="HelixFlowGpuOverheating", alertstate="firing"}', exp_samples: []}
      - {eval_time: 14m, expr: 'ALERTS{alertname="HelixFlowGpuHot", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuHot", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}
      - {eval_time: 20m, expr: 'ALERTS{alertname="HelixFlowRegionHot", alertstate="firing"}', exp_samples: []}

  - name: a region is hot when more than half of its GPUs are, and at least three
    interval: 1m
    input_series:
      - {series: 'helixflow_gpu_band{cluster="c", region="eu", board="0", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="eu", board="1", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="eu", board="2", band="critical"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="eu", board="3", band="cool"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="small", board="0", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="small", board="1", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="0", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="1", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="2", band="hot"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="3", band="cool"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="4", band="cool"}', values: 1x9}
      - {series: 'helixflow_gpu_band{cluster="c", region="us", board="5", band="cool"}', values: 1x9}
    promql_expr_test:
      - eval_time: 1m
        expr: region:helixflow_gpu_band:sum{region="eu", band="hot"} + 0
        exp_samples:
          - {labels: '{cluster="c", region="eu", band="hot"}', value: 2}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowRegionHot", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowRegionHot", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", region="eu", severity="critical"}', value: 1}

  - name: only the firmware's throttling counts, and a clock that stays low
    interval: 1m
    input_series:
      - {series: 'helixflow_gpu_throttle_seconds_total{instance="n", board="0", reason="software-thermal"}', values: 0+30x40}
      - {series: 'helixflow_gpu_throttle_seconds_total{instance="n", board="0", reason="hardware-thermal"}', values: 0+15x40}
      - {series: 'helixflow_gpu_throttle_seconds_total{instance="n", board="1", reason="software-thermal"}', values: 0+3x40}
      - {series: 'helixflow_gpu_throttle_seconds_total{instance="n", board="1", reason="power-cap"}', values: 0+60x40}
      - {series: 'helixflow_gpu_throttle_seconds_total{instance="n", board="1", reason="requested"}', values: 0+60x40}
      - {series: 'helixflow_gpu_speed_ratio{instance="n", board="0"}', values: 0.5x40}
      - {series: 'helixflow_gpu_speed_ratio{instance="n", board="1"}', values: 0.8x40}
    promql_expr_test:
      - eval_time: 10m
        expr: round(board:helixflow_gpu_firmware_throttle_seconds:rate5m, 0.01)
        exp_samples:
          - {labels: '{instance="n", board="0"}', value: 0.5}
          - {labels: '{instance="n", board="1"}', value: 0.05}
      - {eval_time: 10m, expr: 'ALERTS{alertname="HelixFlowGpuThrottled", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuThrottled", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}
      - {eval_time: 29m, expr: 'ALERTS{alertname="HelixFlowGpuSlow", alertstate="firing"}', exp_samples: []}
      - eval_time: 30m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuSlow", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}

  - name: the first fault of a code fires and so does a later one; those of applications do not
    interval: 1m
    input_series:
      - {series: 'helixflow_gpu_faults_total{instance="n", board="0", code="79"}', values: _x5 1x34 2x9}
      - {series: 'helixflow_gpu_faults_total{instance="n", board="0", code="13"}', values: _x5 1+1x44}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowGpuFault", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuFault", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", code="79", severity="warning"}', value: 1}
      - {eval_time: 25m, expr: 'ALERTS{alertname="HelixFlowGpuFault", alertstate="firing"}', exp_samples: []}
      - eval_time: 41m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuFault", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", code="79", severity="warning"}', value: 1}

  - name: GPUs that need service are named
    interval: 1m
    input_series:
      - {series: 'helixflow_gpu_duty{instance="n", board="0", duty="quarantine"}', values: 1x20}
      - {series: 'helixflow_gpu_duty{instance="n", board="1", duty="quarantine"}', values: 0x20}
      - {series: 'helixflow_gpu_duty{instance="n", board="1", duty="no-new-shards"}', values: 1x20}
      - {series: 'helixflow_gpu_row_remap_failed{instance="n", board="0"}', values: 0x4 1x9}
      - {series: 'helixflow_gpu_row_remap_pending{instance="n", board="1"}', values: 0x4 1x9}
      - {series: 'helixflow_gpu_ecc_errors_total{instance="n", board="2", kind="uncorrected"}', values: 3x4 4x9}
      - {series: 'helixflow_gpu_ecc_errors_total{instance="n", board="3", kind="corrected"}', values: 0+9x14}
      - {series: 'helixflow_gpu_faulty_sensors{instance="n", board="0", state="frozen"}', values: 1x9}
      - {series: 'helixflow_gpu_reading_age_seconds{instance="n", board="1"}', values: 31+60x9}
      - {series: 'helixflow_gpu_faulty_sensors{instance="n", board="2", state="frozen"}', values: 0x9}
      - {series: 'helixflow_gpu_reading_age_seconds{instance="n", board="2"}', values: 1x9}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="HelixFlowGpuOutOfService", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuOutOfService", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowGpuMemoryFailing", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuMemoryFailing", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}
          - {labels: '{instance="n", board="1", severity="warning"}', value: 1}
          - {labels: '{instance="n", board="2", severity="warning"}', value: 1}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowGpuSensorsFailing", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowGpuSensorsFailing", alertstate="firing"})
        exp_samples:
          - {labels: '{instance="n", board="0", severity="warning"}', value: 1}
          - {labels: '{instance="n", board="1", severity="warning"}', value: 1}

  - name: a certificate counts by the share of its life that is left, and a long-lived one only in its last weeks
    interval: 1m
    input_series:
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="2-of-7-days", certificate="own"}', values: -432000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="2-of-7-days", certificate="own"}', values: 172800x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="1-of-8-days", certificate="own"}', values: -604800+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="1-of-8-days", certificate="own"}', values: 86400x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="1-of-90-days", certificate="public"}', values: -7689600+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="1-of-90-days", certificate="public"}', values: 86400x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="60-of-730-days", certificate="own"}', values: -57888000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="60-of-730-days", certificate="own"}', values: 5184000x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="a", certificate="authority"}', values: -310176000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="a", certificate="authority"}', values: 5184000x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="c", instance="b", certificate="authority"}', values: -310176000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="c", instance="b", certificate="authority"}', values: 5184000x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="far", instance="a", certificate="authority"}', values: -306720000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="far", instance="a", certificate="authority"}', values: 8640000x9}
      - {series: 'helixflow_certificate_start_timestamp_seconds{cluster="short", instance="a", certificate="authority"}', values: -4320000+0x9}
      - {series: 'helixflow_certificate_expiry_timestamp_seconds{cluster="short", instance="a", certificate="authority"}', values: 3456000x9}
    promql_expr_test:
      - eval_time: 1m
        expr: instance:helixflow_certificate_remaining:seconds{instance="1-of-8-days"} + 0
        exp_samples:
          - {labels: '{cluster="c", instance="1-of-8-days", certificate="own"}', value: 86340}
      - eval_time: 0m
        expr: instance:helixflow_certificate_remaining:ratio{instance="1-of-8-days"} + 0
        exp_samples:
          - {labels: '{cluster="c", instance="1-of-8-days", certificate="own"}', value: 0.125}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowCertificateNotRenewed", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowCertificateNotRenewed", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", instance="1-of-8-days", certificate="own", severity="warning"}', value: 1}
          - {labels: '{cluster="c", instance="1-of-90-days", certificate="public", severity="warning"}', value: 1}
      - {eval_time: 0m, expr: 'ALERTS{alertname="HelixFlowCertificateEnding", alertstate="firing"}', exp_samples: []}
      - eval_time: 1m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowCertificateEnding", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", instance="1-of-90-days", certificate="public", severity="critical"}', value: 1}
      - {eval_time: 4m, expr: 'ALERTS{alertname="HelixFlowAuthorityEnding", alertstate="firing"}', exp_samples: []}
      - eval_time: 5m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowAuthorityEnding", alertstate="firing"})
        exp_samples:
          - {labels: '{cluster="c", severity="warning"}', value: 1}

  - name: processes that are down or keep restarting are named, and those of other jobs are not
    interval: 1m
    input_series:
      - {series: 'up{job="helixflow-node", instance="a"}', values: 1 0x14}
      - {series: 'up{job="helixflow-node", instance="b"}', values: 1x15}
      - {series: 'up{job="other", instance="c"}', values: 0x15}
      - {series: 'process_start_time_seconds{job="helixflow-node", instance="b"}', values: 0+60x9}
      - {series: 'process_start_time_seconds{job="other", instance="c"}', values: 0+60x9}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="HelixFlowProcessDown", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowProcessDown", alertstate="firing"})
        exp_samples:
          - {labels: '{job="helixflow-node", instance="a", severity="warning"}', value: 1}
      - {eval_time: 2m, expr: 'ALERTS{alertname="HelixFlowProcessRestarting", alertstate="firing"}', exp_samples: []}
      - eval_time: 3m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowProcessRestarting", alertstate="firing"})
        exp_samples:
          - {labels: '{job="helixflow-node", instance="b", severity="warning"}', value: 1}
      - {eval_time: 15m, expr: 'ALERTS{alertname="HelixFlowNotScraped", alertstate="firing"}', exp_samples: []}

  - name: jobs with other names are noticed
    interval: 1m
    input_series:
      - {series: 'up{job="helixflow", instance="a"}', values: 1x15}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="HelixFlowNotScraped", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: sum without (alertname, alertstate) (ALERTS{alertname="HelixFlowNotScraped", alertstate="firing"})
        exp_samples:
          - {labels: '{severity="warning"}', value: 1}
