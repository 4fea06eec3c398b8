# Benchmarks and studies. PROFILE=dist measures the build of the Debian package.

.PHONY: bench-gpu heat route scale bench-simulator bench-engine bench-raft bench-router bench-attached bench-tls bench-records \
        bench-speculation bench-start bench-placement bench-pipeline bench-telemetry bench-failover bench-agents bench-download

BENCH := $(CARGO_TARGET_DIR)/bench
BENCH_WORK := $(BENCH)/work
BENCHMARK = cargo bench --profile $(PROFILE) --locked --package helixflow-tests --bench benchmarks --

GGUF        :=
LLAMA_BENCH := llama-batched-bench

# The development profile optimises the engine.
bench-gpu: ## Compare a GPU's speed with llama.cpp's: make bench-gpu DEVICE=cuda GGUF=model.gguf
	@test -n "$(DEVICE)" || { echo "Name the device: DEVICE=cuda, hip, or emulated for a trial"; exit 1; }
	cargo build --workspace --locked --example gpu_bench
	python3 -B tests/scripts/bench_gpu.py --device $(DEVICE) --model "$(GGUF)" --ours $(CARGO_TARGET_DIR)/debug/examples/gpu_bench \
	    --theirs "$(LLAMA_BENCH)" --kernels $(KERNELS_HASH) --receipts $(RECEIPTS) $(ARGS)

HEAT := $(CARGO_TARGET_DIR)/heat

heat: release ## Compare thermal policies on a simulated fleet (over an hour; ARGS=--quick for a minute)
	mkdir -p $(BENCH)
	$(RELEASE) chaos heat --output $(HEAT) --rows $(BENCH) $(ARGS)

# Sizes, speeds, gateways and ages of reports: 36 fleets.
route: release ## Compare routing policies on simulated fleets of 8 to 1,000 replicas
	$(RELEASE) chaos route --replicas 8,64,1000 --speeds equal,unequal --gateways 1,4 --report-age 0,1,5 $(ARGS)

# The autoscaler's constants were chosen with the seeds 1 to 3.
scale: release ## Compare autoscaling rules on simulated days
	$(RELEASE) chaos scale --seed 101,102,103 $(ARGS)

bench-simulator: model ## Measure the error of the heat study's engine model against the real engine
	mkdir -p $(BENCH)
	cargo run --profile $(PROFILE) --locked --package helixflow-chaos --example simulator_error -- $(MODEL) \
	    --output $(BENCH)/simulator.json $(ARGS)

bench-engine: $(VENV)/installed ## Compare the engine with llama.cpp at 1B and 8B widths; ARGS=--help lists further peers and shorter runs
	cargo build --profile $(PROFILE) --locked --package helixflow-engine --example engine_bench --example synthetic_model
	$(PYTHON) tests/scripts/bench_engine.py --programs $(CARGO_TARGET_DIR)/$(PROFILE)/examples \
	    --work $(BENCH_WORK) --output $(BENCH)/engine.json $(ARGS)

bench-speculation: release ## Compare decoding with and without speculation, on text that repeats its prompt and on free text
	python3 -B tests/scripts/bench_speculation.py $(RELEASE) HuggingFaceTB/SmolLM2-360M-Instruct

$(BENCH_WORK)/%.gguf:
	mkdir -p $(@D)
	cargo run --profile $(PROFILE) --locked --package helixflow-engine --example synthetic_model -- $(subst -, ,$*) $@.partial
	mv $@.partial $@

bench-start: release $(VENV)/installed $(BENCH_WORK)/1b-16-q4_k_m.gguf ## Compare the time to the first token and the peak memory with llama.cpp
	$(PYTHON) tests/scripts/bench_start.py $(RELEASE) $(BENCH_WORK)/1b-16-q4_k_m.gguf

# Hashing and the kernel take most of the time, so the debug binary does.
bench-download: build $(DEPLOYMENT)/installed $(HF_CLI)/installed ## Compare a download of 4 GB with `hf download`, and share it among five nodes; needs 25 GB of disk
	mkdir -p $(BENCH_WORK)
	PYTHONPATH=tests/deployment $(DEPLOYMENT)/bin/python -B tests/scripts/bench_download.py $(DEBUG) $(HF_CLI)/bin/hf --work $(BENCH_WORK) $(ARGS)

bench-raft: release ## Compare writes on three coordinators with etcd; also writes target/bench/raft.json
	@$(MAKE) --no-print-directory --keep-going $(BIN)/strace $(ETCD) || \
	echo "NOT COMPARED WITH etcd: Debian's package $(ETCD_PACKAGE) $(ETCD_VERSION) for amd64 cannot be fetched"
	mkdir -p $(BENCH_WORK)
	HELIXFLOW_BARE_WRITERS=1,16,64,256 HELIXFLOW_BARE_MILLISECONDS=4000 HELIXFLOW_BARE_FOLDER=$(BENCH_WORK) \
	    HELIXFLOW_BARE_OUTPUT=$(BENCH)/raft-bare.json \
	    cargo test --profile $(PROFILE) --locked --package helixflow-raft --lib bare_openraft -- --ignored
	$(BENCHMARK) raft --helixflow $(RELEASE) --etcd $(ETCD) \
	    --bare $(BENCH)/raft-bare.json --work $(BENCH_WORK) --output $(BENCH)/raft.json $(ARGS)

bench-router: release model ## Compare the gateway's cost for each request and token with Envoy, HAProxy and LiteLLM
	@$(MAKE) --no-print-directory --keep-going $(BIN)/envoy $(BIN)/haproxy $(LITELLM)/installed || echo "NOT COMPARED WITH a proxy that cannot be fetched"
	mkdir -p $(BENCH)
	HELIXFLOW_TEST_BINARY=$(RELEASE) HELIXFLOW_TEST_MODEL=$(MODEL) \
	    $(BENCHMARK) router \
	    --envoy $(BIN)/envoy --haproxy $(BIN)/haproxy --litellm $(LITELLM)/bin/litellm --output $(BENCH)/router.json $(ARGS)

bench-agents: release $(SMG)/installed $(DYNAMO)/installed ## Compare cache hits, waits and CPU time under coding agents with NVIDIA Dynamo and SMG
	mkdir -p $(BENCH_WORK)
	python3 -B tests/scripts/bench_agents.py $(RELEASE) --smg $(SMG)/bin/smg --dynamo $(DYNAMO)/bin/python \
	    --work $(BENCH_WORK) --output $(BENCH)/agents.json $(ARGS)

bench-attached: release model $(VENV)/installed ## Compare llama.cpp behind HelixFlow with llama.cpp alone
	mkdir -p $(BENCH)
	HELIXFLOW_TEST_BINARY=$(RELEASE) HELIXFLOW_TEST_MODEL=$(MODEL) HELIXFLOW_TEST_PYTHON=$(PYTHON) \
	    $(BENCHMARK) attached --output $(BENCH)/attached.json $(ARGS)

# The engine takes nearly all of the time, so the debug binary does.
bench-failover: build model $(VENV)/installed ## Compare the pause after a kill at token 1,000 on llama.cpp: strict replay, continuation and a bare prefill
	cargo test --workspace --locked --test product the_pause_after_a_kill -- --ignored --nocapture

bench-tls: release model ## Compare a cluster that encrypts with one that does not
	mkdir -p $(BENCH)
	HELIXFLOW_TEST_BINARY=$(RELEASE) HELIXFLOW_TEST_MODEL=$(MODEL) \
	    $(BENCHMARK) tls --output $(BENCH)/tls.json $(ARGS)

bench-records: release model ## Compare a cluster that records its requests with one that does not
	mkdir -p $(BENCH)
	HELIXFLOW_TEST_BINARY=$(RELEASE) HELIXFLOW_TEST_MODEL=$(MODEL) \
	    $(BENCHMARK) records --output $(BENCH)/records.json $(ARGS)

bench-placement: ## Measure plans for a thousand nodes of eight GPUs, and the GPUs that they leave stranded
	mkdir -p $(BENCH)
	cargo run --profile $(PROFILE) --locked --package helixflow-policy --example plan_bench -- $(BENCH)/placement.json

bench-pipeline: release model ## Compare a model on one node with the same one split over two and three
	mkdir -p $(BENCH)
	python3 tests/scripts/bench_pipeline.py $(RELEASE) $(MODEL) --output $(BENCH)/pipeline.json

bench-telemetry: release ## Measure ten thousand nodes reporting to one coordinator; also writes target/bench/telemetry.json
	mkdir -p $(BENCH_WORK)
	$(BENCHMARK) telemetry --helixflow $(RELEASE) \
	    --work $(BENCH_WORK) --output $(BENCH)/telemetry.json $(ARGS)
