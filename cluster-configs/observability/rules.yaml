# Recording and alert rules for Prometheus; docs/operate/observability.md says what to do about each alert.
#
# Targets need the labels `job` (helixflow-coordinator or helixflow-node), `cluster`, `region` and `instance`.
# `severity: critical` should wake somebody; `severity: warning` can wait for the next working day.
groups:
  - name: helixflow-cluster
    rules:
      # The coordinators that are in contact with a quorum. What the others know of the cluster may be stale.
      - record: instance:helixflow_raft_quorum_age_seconds:current
        expr: helixflow_raft_quorum_age_seconds < 5
      # The one of them that has applied the most speaks for the cluster, so that nothing is counted twice.
      - record: instance:helixflow_raft_applied_index:newest
        expr: >-
          topk by (cluster) (1, helixflow_raft_applied_index
            and on (cluster, region, instance) instance:helixflow_raft_quorum_age_seconds:current)
      - record: cluster:helixflow_raft_voters:current
        expr: >-
          max by (cluster) (helixflow_raft_voters
            and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest)
      - record: cluster:helixflow_raft_voters_in_contact:sum
        expr: >-
          sum by (cluster) (helixflow_raft_is_voter
            and on (cluster, region, instance) instance:helixflow_raft_quorum_age_seconds:current)
      # From here on `region` is the region that a series is about, not that of the coordinator that tells of it.
      - record: region:helixflow_nodes:current
        expr: >-
          max by (cluster, region, health) (label_replace(
            helixflow_nodes and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest,
            "region", "$1", "region_name", "(.*)"))
      - record: node:helixflow_node_lost:current
        expr: >-
          max by (cluster, region, node_id, address) (label_replace(
            helixflow_node_lost and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest,
            "region", "$1", "region_name", "(.*)"))
      - record: region:helixflow_region_status:current
        expr: >-
          max by (cluster, region, status) (label_replace(
            helixflow_region_status and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest,
            "region", "$1", "region_name", "(.*)"))
      - record: region:helixflow_region_set_by_operator:current
        expr: >-
          max by (cluster, region) (label_replace(
            helixflow_region_set_by_operator
              and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest,
            "region", "$1", "region_name", "(.*)"))
      - record: model:helixflow_model_desired_replicas:current
        expr: >-
          max by (cluster, model, version) (helixflow_model_desired_replicas
            and on (cluster, region, instance) instance:helixflow_raft_applied_index:newest)
      # The most that any gateway knows of: one that has just started has no reports yet.
      - record: model:helixflow_model_ready_replicas:current
        expr: >-
          max by (cluster, model, version) (helixflow_model_ready_replicas
            and on (cluster, region, instance) instance:helixflow_raft_quorum_age_seconds:current)
      - record: model:helixflow_model_shortfall_replicas:current
        expr: >-
          max by (cluster, model, version, reason) (helixflow_model_shortfall_replicas
            and on (cluster, region, instance) instance:helixflow_raft_quorum_age_seconds:current)

      # It looks back, since service discovery drops the targets of coordinators that are gone.
      - alert: HelixFlowNoQuorum
        expr: >-
          group by (cluster) (last_over_time(up{job="helixflow-coordinator"}[1h]))
          unless on (cluster) instance:helixflow_raft_quorum_age_seconds:current
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No coordinator of {{ $labels.cluster }} is in contact with a quorum.
          description: Nothing can be written, and lost replicas are not replaced. Start the missing coordinators.
      # The last condition keeps a Prometheus quiet that scrapes only some of the voters, such as those of its region.
      - alert: HelixFlowQuorumAtRisk
        expr: >-
          cluster:helixflow_raft_voters_in_contact:sum < cluster:helixflow_raft_voters:current
          and cluster:helixflow_raft_voters_in_contact:sum <= floor(cluster:helixflow_raft_voters:current / 2) + 1
          and max_over_time(cluster:helixflow_raft_voters_in_contact:sum[1w]) >= cluster:helixflow_raft_voters:current
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }} loses its quorum with the next voter that fails.'
          description: Only {{ $value }} voters are in contact. Start or replace the others; see `helixflow status`.
      - alert: HelixFlowCoordinatorCutOff
        expr: >-
          (up{job="helixflow-coordinator"} == 1
            unless on (cluster, region, instance) instance:helixflow_raft_quorum_age_seconds:current)
          and on (cluster) instance:helixflow_raft_quorum_age_seconds:current
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} runs, but has no contact with the quorum.
          description: It routes by an old state. Check the network to its Raft port, and its log.
      - alert: HelixFlowFrequentElections
        expr: max by (cluster) (changes(helixflow_raft_term[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }} has held at least {{ $value }} elections in 15 minutes.'
          description: Check the coordinators' network, disks and CPU. `helixflow status` advises on timings.
      - alert: HelixFlowRegionLost
        expr: >-
          region:helixflow_region_status:current{status="failed"} == 1
          unless on (cluster, region) region:helixflow_region_set_by_operator:current == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Region {{ $labels.region }} is lost.
          description: Other regions take over its replicas. `helixflow plan` shows what they cannot take.
      - alert: HelixFlowNodeLost
        expr: node:helixflow_node_lost:current == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node_id }} at {{ $labels.address }} is lost.'
          description: Start it again, or remove it with `helixflow node remove {{ $labels.node_id }}`.
      - alert: HelixFlowNodesUnreachable
        expr: region:helixflow_nodes:current{health="unreachable"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} nodes of {{ $labels.region }} report, but cannot be connected to.'
          description: They get no replicas. `helixflow status` names them; check grpc.advertise and the firewall.
      # A new model that is still being fetched has never been ready, and wakes nobody. Nor does one that starts on request.
      - alert: HelixFlowModelUnavailable
        expr: >-
          sum by (cluster, model) (model:helixflow_model_ready_replicas:current) == 0
          and sum by (cluster, model) (model:helixflow_model_desired_replicas:current) > 0
          and sum by (cluster, model) (max_over_time(model:helixflow_model_ready_replicas:current[1d])) > 0
          unless max by (cluster, model) (helixflow_model_min_replicas) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.model }} has no ready replica.'
          description: Its requests fail. `helixflow status` and `helixflow plan` show why.
      - alert: HelixFlowReplicasUnplaceable
        expr: model:helixflow_model_shortfall_replicas:current > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} replicas of {{ $labels.model }} cannot be placed: {{ $labels.reason }}.'
          description: '`helixflow plan` shows what keeps each node from them. Add nodes, or scale the model down.'
      - alert: HelixFlowReplicasMissing
        expr: model:helixflow_model_desired_replicas:current - model:helixflow_model_ready_replicas:current > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.model }} version {{ $labels.version }} lacks {{ $value }} ready replicas.'
          description: '`helixflow status` shows whether they are being fetched, are loading or have failed.'

  - name: helixflow-requests
    rules:
      - record: model:helixflow_requests:rate5m
        expr: sum by (cluster, model) (rate(helixflow_gateway_requests_total[5m]))
      # Not the failures that clients cause. Without any, the rate is 0 and not missing.
      - record: model:helixflow_failed_requests:rate5m
        expr: >-
          sum by (cluster, model) (
            rate(helixflow_gateway_requests_total{outcome=~"unavailable|deadline_exceeded|error"}[5m]))
          or 0 * model:helixflow_requests:rate5m
      - record: model:helixflow_first_tokens:rate5m
        expr: >-
          sum by (cluster, model) (label_replace(
            rate(gen_ai_server_time_to_first_token_count[5m]), "model", "$1", "gen_ai_request_model", "(.*)"))
      # The objective: 99 % of first tokens within 2.5 s. The time is a bucket's bound. Prometheus 3 stores a whole
      # number as "1.0" and Prometheus 2 as "1", so write one second as le=~"1(\\.0)?".
      - record: model:helixflow_late_first_tokens:rate5m
        expr: >-
          model:helixflow_first_tokens:rate5m - sum by (cluster, model) (label_replace(
            rate(gen_ai_server_time_to_first_token_bucket{le="2.5"}[5m]), "model", "$1", "gen_ai_request_model", "(.*)"))
      # The share of first tokens that may be late.
      - record: model:helixflow_late_first_tokens:budget
        expr: 0 * model:helixflow_first_tokens:rate5m + 0.01
      # At a burn rate of 1, exactly the budget is used.
      - record: model:helixflow_late_first_tokens:burnrate5m
        expr: >-
          model:helixflow_late_first_tokens:rate5m / (model:helixflow_first_tokens:rate5m > 0)
          / model:helixflow_late_first_tokens:budget
      - record: model:helixflow_late_first_tokens:burnrate30m
        expr: >-
          sum_over_time(model:helixflow_late_first_tokens:rate5m[30m])
          / (sum_over_time(model:helixflow_first_tokens:rate5m[30m]) > 0) / model:helixflow_late_first_tokens:budget
      - record: model:helixflow_late_first_tokens:burnrate1h
        expr: >-
          sum_over_time(model:helixflow_late_first_tokens:rate5m[1h])
          / (sum_over_time(model:helixflow_first_tokens:rate5m[1h]) > 0) / model:helixflow_late_first_tokens:budget
      - record: model:helixflow_late_first_tokens:burnrate6h
        expr: >-
          sum_over_time(model:helixflow_late_first_tokens:rate5m[6h])
          / (sum_over_time(model:helixflow_first_tokens:rate5m[6h]) > 0) / model:helixflow_late_first_tokens:budget
      # A replica that is split over nodes has its queue on the first of them.
      - record: model:helixflow_queue_depth:avg
        expr: >-
          avg by (cluster, model) (
            max by (cluster, model, replica) (helixflow_queue_depth and helixflow_replica_ready == 1))

      # The short window ends the alert soon after the cause. Fewer than ten late requests prove nothing.
      - alert: HelixFlowFirstTokenFastBurn
        expr: >-
          model:helixflow_late_first_tokens:burnrate1h > 14.4 and model:helixflow_late_first_tokens:burnrate5m > 14.4
          and avg_over_time(model:helixflow_late_first_tokens:rate5m[1h]) * 3600 >= 10
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: First tokens of {{ $labels.model }} are late {{ $value | printf "%.0f" }} times as often as allowed.
          description: Look at queues and heat in `helixflow top`, then add replicas with `helixflow model scale`.
      - alert: HelixFlowFirstTokenSlowBurn
        expr: >-
          model:helixflow_late_first_tokens:burnrate6h > 6 and model:helixflow_late_first_tokens:burnrate30m > 6
          and avg_over_time(model:helixflow_late_first_tokens:rate5m[6h]) * 6 * 3600 >= 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: First tokens of {{ $labels.model }} are late {{ $value | printf "%.0f" }} times as often as allowed.
          description: It has been so for hours. Add replicas with `helixflow model scale`, or look for slow GPUs.
      - alert: HelixFlowRequestsFailing
        expr: >-
          model:helixflow_failed_requests:rate5m / model:helixflow_requests:rate5m > 0.05
          and model:helixflow_failed_requests:rate5m * 300 >= 5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests for {{ $labels.model }} fail.'
          description: See `helixflow status`, and `helixflow explain` with the id of a request that failed.
      # A refusal because of a quota has the same outcome as one because of a full queue, and is intended.
      - alert: HelixFlowOverloaded
        expr: >-
          (sum by (cluster) (rate(helixflow_gateway_requests_total{outcome="resource_exhausted"}[5m]))
            - sum by (cluster) (rate(helixflow_quota_refusals_total[5m])))
          / sum by (cluster) (model:helixflow_requests:rate5m) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }} refuses {{ $value | humanizePercentage }} of its requests: queues are full.'
          description: Add replicas or nodes, or set quotas for the tenants that send the most.
      - alert: HelixFlowQueuesLong
        expr: avg_over_time(model:helixflow_queue_depth:avg[5m]) > 4
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} requests wait at the average replica of {{ $labels.model }}.'
          description: Its replicas are saturated. Add some with `helixflow model scale`.
      - alert: HelixFlowRedisDown
        expr: count by (cluster, region) (helixflow_redis_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} coordinators of {{ $labels.region }} get no answer from Redis.'
          description: Requests are admitted or refused as redis.on_failure says. The coordinators' logs have the cause.
      - alert: HelixFlowDatabaseDown
        expr: count by (cluster, region) (max by (cluster, region, instance) (helixflow_records_database) == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} coordinators of {{ $labels.region }} can write their records to no database.'
          description: The records wait in files, up to records.max_mib. The coordinators' logs have the cause.
      - alert: HelixFlowDatabaseReplicationDown
        expr: max by (cluster, database, subscriber) (helixflow_records_replication_up) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The database of {{ $labels.subscriber }} does not receive the records of {{ $labels.database }}.'
          description: The publishing server keeps its WAL meanwhile. Start the subscriber, or run helixflow database replicate.
      - alert: HelixFlowDatabaseReplicationLag
        expr: max by (cluster, database, subscriber) (helixflow_records_replication_lag_bytes) > 2 ^ 30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The database of {{ $labels.subscriber }} is {{ $value | humanize1024 }}B behind that of {{ $labels.database }}.'
          description: The disk of the publishing server may fill up. The subscriber's log has the cause.
      - alert: HelixFlowDatabaseSlotUnused
        expr: max by (cluster, database) (helixflow_records_unused_slots) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'The database of {{ $labels.database }} keeps its WAL for a region that was removed.'
          description: Its disk may fill up. Run helixflow database replicate --prune.
      - alert: HelixFlowRecordsLost
        expr: >-
          increase(helixflow_records_dropped_bytes_total[1h]) > 0
          or increase(helixflow_records_write_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has dropped records, or could not write them.'
          description: Usage and audit may be incomplete. Check its disk, and records.max_mib.
      - alert: HelixFlowDiskLow
        expr: helixflow_disk_free_bytes < 512 * 1024 * 1024
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space.'
          description: A coordinator stops recording usage below 128 MiB, and refuses writes below 64 MiB. Free space in data_dir.
      - alert: HelixFlowDuplicateNode
        expr: max by (cluster) (helixflow_duplicate_nodes) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Two machines have the identity of one node.
          description: One of them is refused. `helixflow status` names both addresses.
      - alert: HelixFlowPowerBudgetNotMet
        expr: |
          min by (cluster, scope) (helixflow_power_draw_watts / helixflow_power_budget_watts) > 1
          or min by (cluster, scope) (helixflow_power_floor_watts / helixflow_power_budget_watts) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The GPUs of {{ $labels.scope }} need {{ $value | humanizePercentage }} of their power budget.
          description: Lower clocks do not suffice. Scale models down or raise the budget. `helixflow status` names the cause.
      - alert: HelixFlowBackupsFailing
        expr: sum by (cluster) (increase(helixflow_backup_errors_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups fail.
          description: A restore would lose more than backups.interval_s. The leader's log has the cause.

  - name: helixflow-boards
    rules:
      - record: region:helixflow_gpu_band:sum
        expr: sum by (cluster, region, band) (helixflow_gpu_band)
      # Neither the governor's limit nor the power cap counts: a busy GPU has them all day.
      - record: board:helixflow_gpu_firmware_throttle_seconds:rate5m
        expr: >-
          max by (cluster, region, instance, board) (rate(helixflow_gpu_throttle_seconds_total{
            reason=~"software-thermal|hardware-thermal|hardware-slowdown|power-brake"}[5m]))

      - alert: HelixFlowRegionHot
        expr: >-
          (sum by (cluster, region) (region:helixflow_gpu_band:sum{band=~"hot|critical"}) >= 3)
          / sum by (cluster, region) (region:helixflow_gpu_band:sum) > 0.5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the GPUs in {{ $labels.region }} are hot.'
          description: Check the cooling. `helixflow region drain {{ $labels.region }}` moves the work elsewhere.
      - alert: HelixFlowGpuOverheating
        expr: max by (cluster, region, instance, board) (helixflow_gpu_band{band="critical"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: GPU {{ $labels.board }} of {{ $labels.instance }} is beyond its temperature limit.
          description: A lower clock has not cooled it. Check its fans and its air before it turns itself off.
      - alert: HelixFlowGpuHot
        expr: max by (cluster, region, instance, board) (helixflow_gpu_band{band=~"hot|critical"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.board }} of {{ $labels.instance }} stays close to its temperature limit.
          description: It gets few requests and no new shards. Check its fans and its air.
      - alert: HelixFlowGpuThrottled
        expr: board:helixflow_gpu_firmware_throttle_seconds:rate5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Firmware slows GPU {{ $labels.board }} of {{ $labels.instance }} down.
          description: >-
            It does so {{ $value | humanizePercentage }} of the time. Check cooling and power supply, and whether the
            node may set clocks.
      - alert: HelixFlowGpuSlow
        expr: max by (cluster, region, instance, board) (helixflow_gpu_speed_ratio) < 0.7
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.board }} of {{ $labels.instance }} is held at a low clock.
          description: >-
            It has {{ $value | humanizePercentage }} of its speed. Check its cooling, and whether another program has
            locked its clock.
      - alert: HelixFlowGpuOutOfService
        expr: max by (cluster, region, instance, board) (helixflow_gpu_duty{duty=~"drain|quarantine"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node has taken GPU {{ $labels.board }} of {{ $labels.instance }} out of service.
          description: Run helixflow status, which names the cause and the next step.
      # The series of a code begins with its first fault, which `increase` does not see. The codes that are left out
      # are those that the node ignores too, mostly the faults of applications.
      - alert: HelixFlowGpuFault
        expr: >-
          max by (cluster, region, instance, board, code) (
            increase(helixflow_gpu_faults_total{code!~"11|13|25|31|37|43|45|69|106|107|154|16[2-5]"}[15m]) > 0
            or helixflow_gpu_faults_total{code!~"11|13|25|31|37|43|45|69|106|107|154|16[2-5]"}
              unless last_over_time(helixflow_gpu_faults_total[1d] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.board }} of {{ $labels.instance }} has reported fault {{ $labels.code }}.
          description: The node's log describes the fault, and what the node has done about it.
      - alert: HelixFlowGpuMemoryFailing
        expr: >-
          group by (cluster, region, instance, board) (
            helixflow_gpu_row_remap_failed == 1 or helixflow_gpu_row_remap_pending == 1
            or increase(helixflow_gpu_ecc_errors_total{kind="uncorrected"}[1h]) > 0)
        labels: {severity: warning}
        annotations:
          summary: The memory of GPU {{ $labels.board }} of {{ $labels.instance }} has errors.
          description: Drain the node and reset the GPU. Replace it if a row could not be remapped.
      - alert: HelixFlowGpuSensorsFailing
        expr: >-
          group by (cluster, region, instance, board) (
            helixflow_gpu_faulty_sensors > 0 or helixflow_gpu_reading_age_seconds > 30)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.board }} of {{ $labels.instance }} gives no reliable readings.
          description: Its heat is unknown. A sensor has failed or the driver hangs; see `helixflow node inspect`.

  - name: helixflow-processes
    rules:
      - record: instance:helixflow_certificate_remaining:seconds
        expr: helixflow_certificate_expiry_timestamp_seconds - time()
      # A share of its life, since certificates live for hours or for years. They are renewed when a third is left.
      - record: instance:helixflow_certificate_remaining:ratio
        expr: >-
          instance:helixflow_certificate_remaining:seconds
          / (helixflow_certificate_expiry_timestamp_seconds - helixflow_certificate_start_timestamp_seconds)

      - alert: HelixFlowCertificateNotRenewed
        expr: >-
          instance:helixflow_certificate_remaining:seconds{certificate!="authority"} < 30 * 86400
          and instance:helixflow_certificate_remaining:ratio < 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} should have been renewed.
          description: It ends in {{ $value | humanizeDuration }}. See the process's log, or that of the issuer.
      - alert: HelixFlowCertificateEnding
        expr: >-
          instance:helixflow_certificate_remaining:seconds{certificate!="authority"} < 7 * 86400
          and instance:helixflow_certificate_remaining:ratio < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} is at its end.
          description: Others refuse it in {{ $value | humanizeDuration }}. Renew it now.
      - alert: HelixFlowAuthorityEnding
        expr: >-
          min by (cluster) (instance:helixflow_certificate_remaining:seconds{certificate="authority"} < 90 * 86400
            and instance:helixflow_certificate_remaining:ratio < 0.25)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A certificate authority of {{ $labels.cluster }} ends in {{ $value | humanizeDuration }}.
          description: Replace it with `helixflow certificate rotate`, or where it comes from.
      - alert: HelixFlowProcessDown
        expr: up{job=~"helixflow-(coordinator|node)"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} {{ $labels.instance }} cannot be scraped.'
          description: It has stopped, or its http port is out of reach. Its other alerts cannot fire.
      - alert: HelixFlowProcessRestarting
        expr: changes(process_start_time_seconds{job=~"helixflow-(coordinator|node)"}[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.job }} {{ $labels.instance }} has restarted {{ $value }} times in 15 minutes.'
          description: Its log, or the kernel's, says why it ends.
      - alert: HelixFlowNotScraped
        expr: absent(up{job=~"helixflow-(coordinator|node)"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no target of HelixFlow.
          description: No other alert can fire. Name the jobs helixflow-coordinator and helixflow-node.
