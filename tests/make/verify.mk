# Long verifications: the tests of `make test` with their full counts, and checks that need root, a GPU or large downloads.
# `make verify` runs them in this order, and tests/scripts/verify_all.py says what each one needs.

.PHONY: verify-batches verify-artifacts verify-package verify-install verify-terraform verify-discovery verify-engine verify-engine-suites verify-gemma verify-gpu simulate \
        verify-simulation verify-random verify-saturation verify-stress verify-restarts verify-kills verify-quorum \
        verify-streams verify-join verify-certificates verify-deaths verify-regions verify-reaction verify-quotas \
        verify-records verify-answer-cache verify-idle verify-vllm verify-page verify-clients verify-sdk chaos verify-chaos \
        verify-nftables verify-cluster-simulation verify-transformers verify-upgrade verify-studies verify-aiperf verify-usage \
        verify-systemd verify-kubernetes verify-failover verify-request-memory verify-deployments verify-containers fuzz \
        verify-card verify-card-replay verify-month verify-runbooks verify-engine-firewall verify-load-balancer verify-reload verify-measurements verify-notifications verify-real-size verify-faults verify-features verify-sglang verify-model-test verify-vllm-versions verify-vllm-newest verify-recipes product-tools

# The tests of `product` start the binary, the NVML stub, the default model and stand-ins in Python, none of which cargo provides.
product-tools: build model $(VENV)/installed $(BIN)/kill
PRODUCT_TESTS := cargo test --workspace --locked --test product
# The contract for engines, on the one that is named.
CONTRACT = HELIXFLOW_TEST_ENGINES=$(1) $(PYTEST) -o 'pythonpath=tests/deployment tests/scripts' tests/contract

verify-terraform: export HELIXFLOW_TEST_PROVIDERS := $(PROVIDERS)/plugins
verify-terraform: deployment-tools $(PROVIDERS)/installed ## Check the Terraform modules with the clouds' providers, of which two gigabytes are installed
	$(PYTEST) tests/deployment/test_terraform.py -k provider

ON_KUBERNETES = PATH="$(KUBERNETES)/bin:$(dir $(ETCD)):$$PATH" $(CONTAINER_HOST) $(PYTEST)

verify-kubernetes: build $(DEPLOYMENT)/installed $(KUBERNETES)/bin/kubelet $(CONTAINERS)/installed $(ETCD) $(BIN)/helm $(BIN)/openssl ## As root, run the Helm chart on a real kubelet, and schedule it on a fleet; KUBERNETES_VERSION selects its version
	$(ON_KUBERNETES) tests/deployment/verify_pods.py tests/deployment/verify_kubernetes.py $(ARGS)

verify-discovery: export HELIXFLOW_FULL_COUNTS := 1
verify-discovery: product-tools $(BIN)/consul ## Expect a drain to leave Consul within a second, and a killed process to be removed
	$(PRODUCT_TESTS) coordinators_are_found_through_consul_and_dns:: -- --nocapture --test-threads=1

ENGINE_TESTS := engine_agrees_with_a_plain_reference engine_keeps_the_quality_of_f32 engine_is_exact \
                engine_reads_every_tensor_type

# The built-in engine rarely changes, so `make test` has only a sample of each of its suites. Run this after a change to it.
verify-engine-suites: product-tools ## Run the built-in engine's tests that `make test` leaves out, in a few minutes
	cargo test --workspace --locked --test computing -- --ignored
	$(PRODUCT_TESTS) -- --ignored $(ENGINE_TESTS:%=%::) gpus_answer_as_cpus_do::

verify-engine: export HELIXFLOW_FULL_COUNTS := 1
verify-engine: product-tools ## Compare the engine with its references on full texts, and test every split of layers
	$(PRODUCT_TESTS) -- --include-ignored --nocapture $(ENGINE_TESTS:%=%::)
	cargo test --workspace --locked --test computing encoder:: -- --include-ignored

verify-gemma: export HELIXFLOW_FULL_COUNTS := 1
verify-gemma: export HELIXFLOW_TEST_MODEL := $(GEMMA)
verify-gemma: product-tools $(GEMMA) ## Compare the predictions for Gemma 3 270M with f32 activations and with llama.cpp
	$(PRODUCT_TESTS) engine_keeps_the_quality_of_f32:: -- --include-ignored --nocapture

# The name has no default, and must not come from the environment.
DEVICE :=
# Tests on a GPU run one at a time, since those of one program would share its context.
ON_DEVICE = HELIXFLOW_FULL_COUNTS=1 $(if $(DEVICE),HELIXFLOW_TEST_DEVICE=$(DEVICE) RUST_TEST_THREADS=1) cargo test --workspace --locked
GPU_LOG  := $(CARGO_TARGET_DIR)/verify-gpu.log

verify-gpu: product-tools $(GEMMA) ## Compare whole models on the emulated device with the CPU; with DEVICE=cuda or hip, on a GPU
	$(ON_DEVICE) --test computing gpu:: -- --include-ignored
	HELIXFLOW_TEST_MODEL=$(MODEL) $(ON_DEVICE) --test product gpus_answer_as_cpus_do:: -- --include-ignored
	HELIXFLOW_TEST_MODEL=$(GEMMA) $(ON_DEVICE) --test product so_does_a_real_model -- --include-ignored --show-output >$(GPU_LOG) || { cat $(GPU_LOG); exit 1; }
	@echo "$(KERNELS_HASH) $(or $(DEVICE),emulated) $$(date -I) $$(sed -n 's/^device: //p' $(GPU_LOG))" | tee --append $(if $(filter cuda hip,$(DEVICE)),$(RECEIPTS))

# The simulation run: a seed, a scenario from coordinator/src/simulation/world.rs, and a planted bug or none.
# The bugs are in coordinator/raft/src/simulation/planted/mod.rs.
SEED      ?= 1
SCENARIO  ?= Faults
BUG       ?= none
SIMULATED := $(CARGO_TARGET_DIR)/simulated

simulate: export HELIXFLOW_SIMULATE := $(SCENARIO) $(BUG) $(SEED)
simulate: export HELIXFLOW_SIMULATE_EVENTS := $(SIMULATED)
simulate: ## Simulate coordinators with one seed and record all events: make simulate SEED=7
	mkdir -p $(SIMULATED)
	cargo test --quiet --workspace --locked --lib the_runs_in_the_environment_are_simulated -- --nocapture
	@echo "Every event, in order: $(SIMULATED)/$(SEED)-0"

# The profile `simulation` keeps the assertions of all libraries and has some optimisation.
verify-simulation: export HELIXFLOW_SEEDS := 5000
verify-simulation: ## Simulate coordinators under faults with 5,000 seeds; HELIXFLOW_FIRST_SEED selects others
	cargo test --profile simulation --locked --package helixflow-coordinator --lib simulation:: -- --include-ignored --nocapture --test-threads=1

verify-random: export HELIXFLOW_FULL_COUNTS := 1
verify-random: build model ## Test the Raft log, decoding, the state machine, schemas and error events with the full counts of random inputs
	cargo test --workspace --locked --no-fail-fast --lib --bins --test policy --test node -- --nocapture \
	    log::tests::differential tests::decoding replicas_agree:: random_schemas no_name_address_prompt_or_key

verify-deployments: ## Run 10,000 sequences of admin commands, demand and faults against rollouts, autoscaling and priorities
	cargo test --workspace --locked --test policy operator:: -- --ignored

verify-batches: product-tools ## Run batches through random faults and with 50,000 lines, and measure other requests beside a batch
	cargo test --workspace --locked --lib batch_faults:: -- --ignored
	$(PRODUCT_TESTS) batches_survive_failures:: -- --ignored --nocapture --test-threads 1

verify-containers: product-tools $(CONTAINERS)/installed ## As root, serve from containers of Docker and Podman, kill their node and guard, roll out images, and use the cache tiers as engine_user
	$(PRODUCT_TESTS) --config 'target."cfg(all())".runner="$(CONTAINER_HOST)"' -- engines_run_in_containers:: images_are_rolled_out:: confined_engines --ignored --test-threads 1 --nocapture

verify-studies: export HELIXFLOW_FULL_COUNTS := 1
verify-studies: ## Run the whole-cluster simulations of `make test` with their full samples, and the routing study
	$(MAKE) --no-print-directory test-rust ARGS="-E 'package(helixflow-chaos) & test(/^simulation::tests::/)'"
	cargo test --workspace --locked --test studies route:: -- --ignored

verify-notifications: export HELIXFLOW_FULL_COUNTS := 1
verify-notifications: ## Simulate 24 outages, which must be notified, and ten hours of drains and rollouts, which must not
	cargo test --workspace --locked --lib simulation::notification_tests:: -- --nocapture

verify-real-size: export HELIXFLOW_FULL_COUNTS := 1
verify-real-size: ## Simulate 100 hours of faults on each of three small clusters whose engines start in 10 to 30 minutes
	cargo test --profile simulation --locked --package helixflow-chaos --features simulation --lib simulation::real_size:: -- --include-ignored --nocapture --test-threads=1

verify-reload: product-tools ## Replace every process of one machine and of three under a steady client, and print its longest wait
	$(PRODUCT_TESTS) -- coordinators_are_reloaded::an_upgrade --include-ignored --nocapture --test-threads 1

verify-faults: product-tools ## Run further variants of the faults of `make test`: partitions, kills and rollouts, with adapters and prefill replicas
	$(PRODUCT_TESTS) -- --ignored --test-threads 2 a_cut_off_coordinator_serves_current_replicas:: adapters_are_served_as_models:: \
	    models_are_served_by_command:: prefill_replicas_compute_prompts:: a_turn_is_answered_after_its_source a_full_fleet_warms a_drain_pulls_a_chat

verify-features: product-tools ## Take each pair of docs/reference/features.md through a rollout and a killed node, with stand-in engines
	$(PRODUCT_TESTS) features_work_in_pairs:: -- --include-ignored --nocapture --test-threads 1

# These tests measure time or need throughput, so they run the optimised binary. The others reuse the debug build.
verify-saturation verify-idle verify-kills verify-quorum verify-streams verify-deaths verify-regions verify-stress verify-restarts verify-reaction: export HELIXFLOW_TEST_BINARY := $(RELEASE)
verify-saturation verify-idle: export HELIXFLOW_WINDOW_SECONDS := 60

verify-saturation: export HELIXFLOW_FULL_COUNTS := 1
verify-saturation: product-tools release ## Saturate gateways and engines for a minute; expect no election and no lost node
	$(PRODUCT_TESTS) a_saturated_cluster_holds_no_election:: -- --nocapture
	cargo test --workspace --locked --test processes busy -- --ignored --nocapture

verify-stress: export HELIXFLOW_WINDOW_SECONDS := 3600
verify-stress: release ## Keep every core busy for an hour next to a Raft cluster; expect no election
	cargo test --workspace --locked --test processes busy -- --ignored --nocapture

verify-restarts: release ## Restart coordinators a hundred times with a growing log; expect constant memory and disk usage
	cargo test --workspace --locked --test processes restart:: -- --include-ignored --nocapture

VERIFY := $(CARGO_TARGET_DIR)/verify

# An interrupted run continues where it stopped. After a complete run the record is renamed, so that the next run starts over.
verify-kills: export HELIXFLOW_KILLS := 1000
verify-kills: export HELIXFLOW_KILLS_RECORD := $(VERIFY)/kills.json
verify-kills: release ## Kill the leader 1,000 times under write load; an interrupted run can be continued
	mkdir -p $(VERIFY)
	cargo test --workspace --locked --test processes killed -- --nocapture
	mv $(HELIXFLOW_KILLS_RECORD) $(VERIFY)/kills-done.json

verify-quorum: export HELIXFLOW_FULL_COUNTS := 1
verify-quorum: product-tools release ## Answer requests while 50 leaders are killed, and without a quorum for a minute
	$(PRODUCT_TESTS) requests_go_on_without_leader_or_quorum:: -- --nocapture --test-threads=1

verify-streams: export HELIXFLOW_STREAMS ?= 1000
verify-streams: product-tools release ## Compare 1,000 streams while processes are killed, frozen and stopped, with the same without faults
	$(PRODUCT_TESTS) streams_survive_lost_processes:: -- --include-ignored --nocapture --test-threads=1
	$(PRODUCT_TESTS) other_streams_keep_their_pace:: -- --ignored --nocapture

verify-failover: product-tools ## Kill and drain llama.cpp under long streams, chats and JSON; roll back a version that fails late
	$(PRODUCT_TESTS) -- --ignored --nocapture --test-threads=1 survive_kills_and_drains fails_late_is_rolled_back

verify-join: product-tools $(BIN)/curl $(BIN)/ip ## As root, let machines with networks of their own form a cluster: by commands, and by one pasted line
	$(PRODUCT_TESTS) machines_in_networks_of_their_own_join:: -- --ignored --nocapture --test-threads 1

verify-certificates: export HELIXFLOW_FULL_COUNTS := 1
verify-certificates: product-tools ## Let every process renew its certificate under load for three minutes, and replace the CA
	$(PRODUCT_TESTS) certificates_are_renewed_under_load:: -- --nocapture

verify-deaths: export HELIXFLOW_FULL_COUNTS := 1
verify-deaths: export HELIXFLOW_DEATHS ?= 10000
verify-deaths: product-tools release ## Kill 10,000 nodes and coordinators, each while it serves a stream, in 40 minutes to two hours; HELIXFLOW_DEATHS=5000 runs half
	$(PRODUCT_TESTS) streams_survive_many_deaths:: -- --ignored --nocapture

verify-regions: export HELIXFLOW_FULL_COUNTS := 1
verify-regions: export HELIXFLOW_REGION_LOSSES ?= 10
verify-regions: product-tools release ## Lose one of three distant regions ten times; expect no lost write and no request that fails after two seconds
	$(PRODUCT_TESTS) distant_regions_take_over:: -- --ignored --nocapture

# The eight nodes share the machine's cores with the coordinator, which makes the measured times longer.
verify-reaction: export HELIXFLOW_REACTION_NODES := 8
verify-reaction: product-tools release ## Heat one GPU after another and measure how long it still gets requests
	$(PRODUCT_TESTS) a_critical_gpu_gets_no_requests:: -- --nocapture

verify-quotas: $(BIN)/redis-server ## Let 50 clients use up a quota for two minutes; expect at most 1 % more in any minute
	cargo test --workspace --locked --test group no_minute_has_more -- --ignored --nocapture

verify-usage: export HELIXFLOW_FULL_COUNTS := 1
verify-usage: product-tools ## Sum 250,000 and 2.5 million records, with time and peak memory; HELIXFLOW_TEST_BINARY selects another build
	$(PRODUCT_TESTS) -- --nocapture usage_needs_bounded_memory::

verify-records: export HELIXFLOW_FULL_COUNTS := 1
verify-records: export HELIXFLOW_TEST_BINARY := $(RELEASE)
verify-records: product-tools release $(BIN)/postgres ## Send 100,000 requests while processes and databases are killed; expect one record of each
	$(PRODUCT_TESTS) -- --include-ignored --nocapture --test-threads=1 records_survive_lost_databases:: requests_and_actions_are_recorded::each_request

# With the package of the binary, the dependencies have the same features as for `make release`, and are compiled once.
verify-answer-cache: export HELIXFLOW_FULL_COUNTS := 1
verify-answer-cache: ## Measure recall, memory and lookup time of the semantic cache at 10,000 and 100,000 entries
	cargo test --profile $(PROFILE) --locked --package helixflow --package helixflow-cache --test recall -- --nocapture

verify-idle: product-tools release ## Measure an idle cluster for a minute; expect less than 1 % of a core per process
	$(PRODUCT_TESTS) an_idle_cluster_uses_no_cpu:: -- --nocapture

# The tests of the firewall need root, and belong to `verify-engine-firewall`.
ON_VLLM := vllm_embeds vllm_groups_give vllm_offloads vllm_pulls vllm_fits vllm_listens vllm_computes_for_nodes:: vllm_runs_on_several_nodes:: \
           vllm_separates_prefill:: --skip only_peers_reach_an_engine::

verify-vllm: export HELIXFLOW_TEST_VLLM := $(VLLM)/bin/python
verify-vllm: product-tools $(DEPLOYMENT)/installed $(VLLM)/installed ## Serve text, tool calls, images, speech, a reranker, a group, prefill replicas, cache tiers and handovers with the real vLLM on the CPU, of which six gigabytes are installed
	$(call CONTRACT,vllm)
	$(PRODUCT_TESTS) -- $(ON_VLLM) groups_start_and_fail_together:: models_are_sized_as_vllm_does:: --ignored --nocapture --test-threads 1

verify-vllm-newest: export HELIXFLOW_TEST_VLLM := $(VLLM_NEWEST)/bin/python
verify-vllm-newest: product-tools $(DEPLOYMENT)/installed $(VLLM_NEWEST)/runs-on-cpu ## Do the same with the newest vLLM, after compiling its kernels for the CPU
	$(call CONTRACT,vllm)
	$(PRODUCT_TESTS) -- $(ON_VLLM) --ignored --nocapture --test-threads 1

verify-engine-firewall: export HELIXFLOW_TEST_VLLM := $(VLLM)/bin/python
verify-engine-firewall: product-tools $(VLLM)/installed $(BIN)/curl $(BIN)/ip $(BIN)/nft ## As root, let another machine try the ports of real vLLM with two workers, a group, a prefill pool and pulls
	$(PRODUCT_TESTS) -- only_peers_reach_an_engine::$(ARGS) --ignored --nocapture --test-threads 1

verify-replica-checks: export HELIXFLOW_TEST_VLLM := $(VLLM)/bin/python
verify-replica-checks: product-tools $(VLLM)/installed ## Damage the weights of a real vLLM on the CPU, and keep two sound ones under a hostile load for half an hour; ARGS selects a test
	$(PRODUCT_TESTS) -- vllm_replicas_are_checked::$(ARGS) --ignored --nocapture --test-threads 1

verify-model-test: product-tools ## Run `model test` on each fault of a stand-in and on Granite, and `bench --agents` on a known capacity
	$(PRODUCT_TESTS) -- a_team_proves_its_model:: --ignored --nocapture --test-threads 1

verify-sglang: export SGLANG_HOST_IP := 127.0.0.1
verify-sglang: export PYTHONDONTWRITEBYTECODE :=
verify-sglang: product-tools $(DEPLOYMENT)/installed $(SGLANG)/shimmed ## Serve text, tool calls, adapters, embeddings and a group with the real SGLang on the CPU, of which seven gigabytes are installed
	PATH="$(SGLANG)/bin:$$PATH" $(call CONTRACT,sglang)
	PATH="$(SGLANG)/bin:$$PATH" $(PRODUCT_TESTS) -- sglang_embeds sglang_groups_give sglang_computes_for_nodes:: --ignored --nocapture --test-threads 1

# A chat with a continued stream, a tool loop, KV events, and the refusals.
ON_EACH_VLLM := vllm_serves_a_repository vllm_renders_chats_itself vllm_completes_tool_loops vllm_has_the_cached_tokens vllm_is_asked_before_a_download::

verify-recipes: $(DEPLOYMENT)/installed $(VLLM_SOURCE) ## List the families, parsers and required flags of the newest vLLM's recipes that ours lack
	$(DEPLOYMENT)/bin/python -B tests/scripts/compare_recipes.py $(VLLM_SOURCE)

verify-vllm-versions: export HELIXFLOW_TEST_VLLM_NEWEST := $(VLLM_NEWEST)/bin/python
verify-vllm-versions: product-tools $(VLLM)/installed $(VLLM_OLDEST)/installed $(VLLM_NEWEST)/installed ## Serve with the oldest supported vLLM and the newest for the CPU, and check the command lines of ten models with the newest; installs 20 GB
	$(PRODUCT_TESTS) -- current_models_get_their_command_lines:: --ignored --nocapture
	HELIXFLOW_TEST_VLLM=$(VLLM_OLDEST)/bin/python $(PRODUCT_TESTS) -- $(ON_EACH_VLLM) --ignored --nocapture --test-threads 1
	HELIXFLOW_TEST_VLLM=$(VLLM)/bin/python $(PRODUCT_TESTS) -- $(ON_EACH_VLLM) --ignored --nocapture --test-threads 1

# The binary that the next two verify, and that of the previous release. Neither name may come from the environment.
BINARY := $(DEBUG)
FROM   :=
BUILD_BINARY := $(if $(filter $(DEBUG),$(BINARY)),build)$(if $(filter $(RELEASE),$(BINARY)),release)

FUZZ         := $(CARGO_TARGET_DIR)/fuzz
FUZZ_TARGETS := answers gguf safetensors
FUZZ_SECONDS := 600

# RUSTC_BOOTSTRAP permits AddressSanitizer on the pinned toolchain.
fuzz: export RUSTC_BOOTSTRAP := 1
fuzz: $(addprefix fuzz-,$(FUZZ_TARGETS)) ## Fuzz the answer parsers and the readers of model files for ten minutes each; needs a C++ compiler
fuzz-%: $(BIN)/cargo-fuzz
	mkdir -p $(FUZZ)/corpus/$* $(FUZZ)/found/$*
	HELIXFLOW_FUZZ_SEEDS=$(FUZZ)/corpus/$* $(BIN)/cargo-fuzz run --fuzz-dir tests/fuzz --target-dir $(FUZZ) --features fuzzing \
	    --codegen-units 4 $* $(FUZZ)/corpus/$* -- -max_total_time=$(FUZZ_SECONDS) -timeout=10 -artifact_prefix=$(FUZZ)/found/$*/ $(ARGS)

verify-transformers verify-upgrade verify-load-balancer: export PYTHONPATH := $(CURDIR)/tests/deployment
verify-transformers verify-upgrade verify-load-balancer: export PYTHONPYCACHEPREFIX := $(CARGO_TARGET_DIR)/pycache

verify-transformers: product-tools $(BUILD_BINARY) $(TRANSFORMERS)/installed ## Compare tokens, perplexity, embeddings and reranking with transformers, of which four gigabytes are installed
	$(PRODUCT_TESTS) engine_agrees_with_transformers:: -- --ignored --nocapture
	$(TRANSFORMERS)/bin/python tests/scripts/verify_transformers.py $(BINARY)

verify-upgrade: $(if $(FROM),$(BUILD_BINARY) $(DEPLOYMENT)/installed) ## Upgrade a cluster under load; expect no failed request or engine start: make verify-upgrade FROM=older/helixflow
	$(if $(FROM),,$(error name the binary of the previous release: make verify-upgrade FROM=older/helixflow))
	$(DEPLOYMENT)/bin/python tests/scripts/verify_upgrade.py $(FROM) $(BINARY)
	$(DEPLOYMENT)/bin/python tests/scripts/verify_upgrade_features.py $(FROM) $(BINARY)

verify-load-balancer: $(BUILD_BINARY) $(DEPLOYMENT)/installed $(BIN)/haproxy ## Restart and kill coordinators behind the manual's HAProxy; expect no failed request
	$(DEPLOYMENT)/bin/python tests/scripts/verify_load_balancer.py $(BINARY) $(BIN)/haproxy

# With VLLM_MONTH=1, the month runs on real vLLM, without the events that need a stand-in.
VLLM_MONTH   :=
MONTH        := $(CARGO_TARGET_DIR)/month/$(if $(VLLM_MONTH),vllm-)seed-$(SEED)
MONTH_MODELS := $(MODELS)/SmolLM2-135M-Instruct $(MODELS)/SmolLM2-360M-Instruct
MONTH_OPTIONS = --binary $(RELEASE) --nvml-stub $(dir $(RELEASE))libhelixflow_nvml_stub.so --haproxy $(BIN)/haproxy \
                --folder $(MONTH) --seed $(SEED) $(if $(VLLM_MONTH),--vllm $(VLLM)/bin/python $(MONTH_MODELS))

# The host of the containers has a read-only root file system, so the month's folder has to be a mount of its own.
verify-month: export PYTHONPATH := $(CURDIR)/tests/scripts:$(CURDIR)/tests/deployment
verify-month: $(if $(VLLM_MONTH),$(VLLM)/installed $(MONTH_MODELS))
verify-month: release $(DEPLOYMENT)/installed $(CONTAINERS)/installed $(BIN)/curl $(BIN)/haproxy ## As root, take three machines through a month's events in the order of SEED; VLLM_MONTH=1 uses real vLLM
	cargo build --profile $(PROFILE) --locked --package helixflow-nvml-stub
	rm -rf $(MONTH) && mkdir -p $(MONTH)
	unshare --mount sh -c 'mount --bind $(MONTH) $(MONTH) && exec $(CONTAINER_HOST) $(DEPLOYMENT)/bin/python -Bu -m month $(MONTH_OPTIONS) $(ARGS)'

# On a GPU the trial measures speed, so it needs the optimised binary. Without one it runs on the CPU, with the NVML stub.
HAS_GPU     := $(shell command -v nvidia-smi)
CARD_BINARY := $(if $(HAS_GPU),$(RELEASE),$(DEBUG))
CARD_PYTHON := $(if $(HAS_GPU),$(VLLM_NEWEST),$(VLLM))/bin/python
CARD_OPTIONS = --binary $(CARD_BINARY) --folder $(CARGO_TARGET_DIR)/card $(if $(HAS_GPU),,--nvml-stub $(dir $(DEBUG))libhelixflow_nvml_stub.so)

# A binary and a vLLM from elsewhere are used as they are.
verify-card: $(if $(HAS_GPU),,build) $(if $(filter $(RELEASE),$(CARD_BINARY)),release)
verify-card: $(patsubst %/bin/python,%/installed,$(filter $(TOOLS)/%,$(CARD_PYTHON)))
verify-card: ## Prove HelixFlow on one NVIDIA GPU with real vLLM, within 20 minutes; without a GPU, run what a CPU can. ARGS selects steps
	PYTHONPATH=tests/scripts $(CARD_PYTHON) -B -m card $(CARD_OPTIONS) $(ARGS)

REPORT := $(CARGO_TARGET_DIR)/card/report.zip

verify-card-replay: export HELIXFLOW_TEST_REPORT := $(abspath $(REPORT))
verify-card-replay: product-tools ## Feed the GPU's readings in a REPORT of verify-card to today's heat control; expect the recorded decisions
	$(PRODUCT_TESTS) a_trials_readings_are_replayed:: -- --ignored --nocapture

verify-runbooks: site $(BROWSER)/installed ## Search the manual in Chromium for the text of each notification; expect its runbook
	$(BROWSER)/bin/python -B tests/scripts/search_runbooks.py $(CARGO_TARGET_DIR)/site

PICTURES := $(CARGO_TARGET_DIR)/page

verify-page: export HELIXFLOW_TEST_BROWSER_PYTHON := $(BROWSER)/bin/python
verify-page: export HELIXFLOW_TEST_PICTURES := $(PICTURES)
verify-page: export HELIXFLOW_TEST_PROVIDER := $(OIDC_PROVIDER)
verify-page: product-tools $(BROWSER)/installed $(OIDC_PROVIDER)/installed $(BIN)/curl ## Use the console in Chromium, which must be installed, and time its views; pictures in target/page
	mkdir -p $(PICTURES)
	$(PRODUCT_TESTS) the_page_works_in_a_browser::$(ARGS) -- --ignored --nocapture --test-threads 1

verify-clients: product-tools $(addsuffix /installed,$(CLIENTS) $(NODE_CLIENTS) $(CODING_AGENTS)) ## Run the libraries and coding agents of docs/start/clients.md; downloads seven gigabytes of weights
	$(PRODUCT_TESTS) -- client_libraries_work:: coding_agents_work:: --ignored --nocapture --test-threads 1

verify-aiperf: export HELIXFLOW_TEST_BINARY := $(RELEASE)
verify-aiperf: export HELIXFLOW_TEST_AIPERF := $(AIPERF)/bin/aiperf
verify-aiperf: product-tools release $(AIPERF)/installed ## Measure a cluster with AIPerf, of which a gigabyte is installed, and with `helixflow bench`
	$(PRODUCT_TESTS) bench_agrees_with_aiperf:: -- --ignored --nocapture

verify-sdk: product-tools $(NODE)/installed $(TOOLS)/httpmime/installed sdk ## Call a cluster with each generated client; needs Node, Go and a JDK
	$(PRODUCT_TESTS) generated_clients_work:: -- --ignored

CHAOS := $(CARGO_TARGET_DIR)/chaos

chaos: release model $(VENV)/installed ## Run all chaos experiments three times; the report is target/chaos/report.html
	rm -rf $(CHAOS) && mkdir -p $(CHAOS)
	printf '%s\n' '[[engines]]' 'name = "llama.cpp"' 'dialect = "llama-server"' 'sequences = 1' \
	    'command = ["$(PYTHON)", "$(CURDIR)/tests/scripts/llama_server.py", "{model}", "{port}", "{sequences}", "{kv_tokens}", "1"]' \
	    >$(CHAOS)/engine.toml
	$(RELEASE) chaos run --all --jobs 4 --model $(MODEL) --engine $(CHAOS)/engine.toml --output $(CHAOS) $(ARGS)

verify-chaos: release model ## Kill each process of a local cluster in turn while requests run, sixty times in all
	rm -rf $(CHAOS)-kills
	$(RELEASE) chaos kill-each --start --data-dir $(CHAOS)-kills --model $(MODEL) $(or $(ARGS),--rounds 10 --clients 6)

verify-nftables: release model ## As root, let the kernel drop the packets of a partition and of packet loss
	rm -rf $(CHAOS)-nftables
	$(RELEASE) chaos run node-partitioned packet-loss --nftables --runs 1 --model $(MODEL) --output $(CHAOS)-nftables

verify-cluster-simulation: release ## Simulate 1,000 hours of a cluster with three regions under faults
	$(RELEASE) chaos simulate --seed $(SEED) --hours 1000

verify-request-memory: export HELIXFLOW_FULL_COUNTS := 1
verify-request-memory: ## Grow every field of every API's request to the size limit, and measure the gateway's memory; HELIXFLOW_SEED chooses the shapes
	cargo test --workspace --locked --lib whichever_field_grows -- --nocapture

# Benchmarks that are written as tests. Their figures mean little in a debug build; this only shows that they still run.
verify-measurements: product-tools ## Run the measurements among the ignored tests once
	mkdir -p $(VERIFY)
	HELIXFLOW_BARE_WRITERS=1,16 HELIXFLOW_BARE_MILLISECONDS=500 HELIXFLOW_BARE_FOLDER=$(VERIFY) HELIXFLOW_BARE_OUTPUT=$(VERIFY)/raft-bare.json \
	    cargo test --workspace --locked --lib --test text --test product -- --ignored --nocapture \
	    bare_openraft_writes time_for_long_arguments the_pause_after_a_kill

verify-package: deb model ## As root, install the package in a Debian of its own, ask it a question, and purge it without a trace
	tests/scripts/verify_package.sh $(CARGO_TARGET_DIR)/helixflow.deb $(CARGO_TARGET_DIR)/debian $(MODEL)

verify-artifacts: export PATH := $(PACKAGING)/bin:$(PATH)
verify-artifacts: model $(BIN)/actionlint ## As root, lint the workflows, build a release's files without optimisation, install each, and ask it a question
	actionlint
	$(MAKE) --no-print-directory artifacts PROFILE=dev
	tests/scripts/verify_artifacts.sh $(ARTIFACTS) $(MODEL)
	tests/scripts/verify_package.sh $(ARTIFACTS)/*.deb $(CARGO_TARGET_DIR)/debian $(MODEL)

# Debian 12 has systemd 252, and Debian 11 has 247. Ubuntu 22.04 is between them.
SUITES := bookworm bullseye
verify-systemd: ## As root, boot the package in QEMU; restart, upgrade, kill and hang its services, and reboot. Needs debootstrap and qemu-system-x86
	$(MAKE) --no-print-directory deb PROFILE=dev
	printf '%s\n' $(SUITES) | xargs -P 2 -n 1 tests/scripts/verify_systemd.sh $(CARGO_TARGET_DIR)/helixflow.deb $(CARGO_TARGET_DIR)/systemd

verify-install: model ## Install the last commit with `cargo install --git`, and ask it a question; ARGS=--no-default-features for the small binary
	tests/scripts/verify_install.sh $(CARGO_TARGET_DIR)/installed $(MODEL) $(ARGS)
