# make demo   a local swarm trains a network and survives three kills; or ARGS=--community
# make test   lint, types, import rules and the fast tests
# make more   the slower tests: more cases, more processes
# make docs   the documentation site, in build/docs
#
# Each works on a fresh clone, and first creates .venv. CONTRIBUTING.md lists the other targets.

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PYTHONS := 3.11 3.12 3.13
NEIGHBOUR := $(VENV)/.neighbour
SPHINX := $(VENV)/.sphinx
PROGRAMS := build/programs
ARM64 := build/arm64
S3 := build/s3
OLLAMA := build/ollama
LLAMA := build/llama
TRL := build/trl
WINDOWS := build/windows
DIAGRAMS := $(VENV)/diagrams/node_modules

# Without cached bytecode, every process would compile all of p2pnet, and pytest all tests.
unexport PYTHONDONTWRITEBYTECODE

# Ends with the slowest tests and files.
PYTEST := $(BIN)/pytest --durations 10

# The tests of a file often share a swarm, so they run in one worker. Tests on real processes mostly
# wait, hence more workers than cores. A restarted worker would repeat the test that has ended it.
WORKERS := 3
TOGETHER = $(PYTEST) -n $(WORKERS) --dist loadfile --no-loadscope-reorder --max-worker-restart 0

# Ends a test of `make test` or `make more` that hangs, with its name and the stacks of its threads.
DEADLINE := -o faulthandler_timeout=600 -o faulthandler_exit_on_timeout=true

# Tests that compute with torch or compare with it, except those on real processes.
NUMERIC = $(filter-out tests/cluster/% tests/hivemind/% tests/packaging/%, \
  $(sort $(shell grep -rlE --include='test_*.py' \
    'torch|plain_|three_models|in_process_network|scripted_model' tests)))

S3_TESTS = tests/net/test_object_store.py tests/log/test_network_log.py \
  tests/bar/test_r24_stores.py tests/cluster/training/test_state_in_a_bucket.py

# They run on Linux, and start Windows nodes.
WINDOWS_NODES = tests/cluster/windows

R34 = tests/cluster/nat/test_r34_real_community.py
OLLAMA_TESTS = tests/language/export/test_ollama.py
TRL_TESTS = tests/language/objectives/test_objective_gradients.py

# The tests that have parts of their own.
NOT_IN_CLUSTER = tests/cluster/releases $(R34) $(WINDOWS_NODES)
NOT_IN_OTHERS = tests/cluster tests/bar $(OLLAMA_TESTS) $(TRL_TESTS)

# The targets that `make release-check` runs. The long ones start first.
PARTS = release-cluster release-r34 release-versions windows release-bar release-others other-cpus \
  s3 lowest-versions ollama arm64 trl triton release-alone bench-smoke

.PHONY: arm64 bench-smoke ollama triton lowest-versions
.PHONY: release-versions release-bar release-r34 release-cluster release-others release-alone
.PHONY: demo test more coverage release-check other-cpus s3 trl windows pythons lint bar soak bench programs \
  gpu dist docs clean setup

demo: $(READY)
	@$(BIN)/p2pnet demo $(ARGS)

# Each test is in exactly one of these three targets (tests/test_targets.py).
test: $(NEIGHBOUR) lint
	$(TOGETHER) $(DEADLINE) -m 'not (medium or more)'

more: WORKERS := 4
more: $(NEIGHBOUR)
	$(TOGETHER) $(DEADLINE) -m '(medium or more) and not alone and not release'
	$(PYTEST) $(DEADLINE) -m 'alone and not release'

docs: $(SPHINX) $(DIAGRAMS)
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going -c docs/site . build/docs
	$(BIN)/pytest -q tests/test_site.py
	@echo "Open build/docs/index.html"

# Its parts run side by side, so what several of them need is installed first.
release-check: $(NEIGHBOUR) $(TRL)/.ready $(LLAMA)/.ready
	@tools/release-check.sh $(PARTS)

release-versions release-bar release-cluster release-others: WORKERS := 2
release-cluster release-others bench-smoke: export PATH := $(PATH):$(CURDIR)/$(LLAMA)/bin

release-versions: $(READY)
	$(TOGETHER) -m 'release and not alone' tests/cluster/releases

release-bar: $(NEIGHBOUR)
	$(TOGETHER) -m 'release and not alone' tests/bar

release-r34: $(READY)
	$(PYTEST) -s -m release $(R34)

release-cluster: $(NEIGHBOUR) $(PROGRAMS)/.ready $(LLAMA)/.ready
	$(TOGETHER) -m 'release and not alone' tests/cluster $(addprefix --ignore ,$(NOT_IN_CLUSTER))

release-others: $(NEIGHBOUR) $(LLAMA)/.ready
	$(TOGETHER) -m 'release and not alone' $(addprefix --ignore ,$(NOT_IN_OTHERS))

release-alone: $(NEIGHBOUR)
	$(PYTEST) -m 'release and alone' --ignore $(WINDOWS_NODES)

bench-smoke: $(LLAMA)/.ready
	$(MAKE) bench ARGS=--smoke

coverage: $(NEIGHBOUR)
	rm -rf build/coverage
	-$(BIN)/coverage run $(TOGETHER) -m 'not more' $(ARGS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet --directory build/coverage
	$(BIN)/coverage report --show-missing

# No test may depend on one CPU's rounding: torch, MKL and oneDNN take other CPUs' code paths.
# Without AVX-512, `make test` has taken those for AVX2.
other-cpus: $(READY)
	ATEN_CPU_CAPABILITY=default MKL_CBWR=COMPATIBLE MKL_ENABLE_INSTRUCTIONS=SSE4_2 \
	  ONEDNN_MAX_CPU_ISA=SSE41 $(TOGETHER) -q -m 'not more' $(NUMERIC)
	if grep -q avx512f /proc/cpuinfo; then \
	  ATEN_CPU_CAPABILITY=avx2 MKL_CBWR=AVX2,STRICT MKL_ENABLE_INSTRUCTIONS=AVX2 \
	  ONEDNN_MAX_CPU_ISA=AVX2 $(TOGETHER) -q -m 'not more' $(NUMERIC); fi

# The first CPU has instructions for integer dot products, and the second (Raspberry Pi 4) has none.
# conftest.py needs all of p2pnet's libraries.
arm64: $(ARM64)/.ready
	set -e; for cpu in neoverse-n1 cortex-a72; do \
	  QEMU_CPU=$$cpu tools/arm64.sh python -m pytest -q --noconftest \
	    'tests/compute/kernels/test_kernels.py::test_every_cpu_gives_the_same_bits[this]'; \
	done

s3: $(READY)
	test -x $(S3)/bin/weed || micromamba create --yes --quiet --prefix $(CURDIR)/$(S3) \
	  --channel conda-forge seaweedfs=4.18 docker-compose
	$(S3)/bin/docker-compose config --quiet
	PATH="$$PATH:$(CURDIR)/$(S3)/bin" $(BIN)/python tests/support/compose_s3.py $(BIN)/pytest \
	  $(S3_TESTS)

trl: $(TRL)/.ready
	PYTHONPATH=$(TRL) $(BIN)/pytest -m release $(TRL_TESTS)

ollama: $(READY)
	test -x $(OLLAMA)/bin/ollama || micromamba create --yes --quiet --prefix $(CURDIR)/$(OLLAMA) \
	  --channel conda-forge 'ollama=0.24=cpu*'
	$(BIN)/pytest -m release $(OLLAMA_TESTS)

triton: $(READY)
	sh tools/test-triton.sh $(VENV)

lowest-versions: $(READY)
	sh tools/test-lowest.sh $(VENV)

windows: $(WINDOWS)/.ready
	tools/wine.sh python -m pytest -q @tests/platforms/portable.txt
	$(PYTEST) -m release $(WINDOWS_NODES)

pythons:
	set -e; for version in $(PYTHONS); do \
	  python=$(CURDIR)/build/python$$version; \
	  test -x $$python/bin/python || \
	    micromamba create --yes --quiet --prefix $$python --channel conda-forge python=$$version; \
	  $(MAKE) test VENV=build/venv$$version PYTHON=$$python/bin/python; \
	done

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache
	$(BIN)/python tests/wire/breaking.py

bar: $(READY)
	$(PYTEST) --as-written -s $(ARGS)

soak: $(READY)
	@PYTHONPATH=tests:tests/cluster:tests/support $(BIN)/python -m soak $(ARGS)

bench: $(READY) $(NEIGHBOUR) $(TRL)/.ready
	@$(BIN)/python -m benchmarks $(ARGS)

programs: $(PROGRAMS)/.ready
	$(BIN)/pytest -s tests/cluster/stories/test_programs.py

gpu: $(READY)
	@$(BIN)/python -m benchmarks.gpu $(ARGS)

dist: $(READY)
	@mkdir -p dist build
	@$(BIN)/python -c "from setuptools import build_meta as b; b.build_sdist('dist'); b.build_wheel('dist')" >build/dist.log 2>&1 || { cat build/dist.log; exit 1; }
	@ls dist

setup: $(READY)

# uv writes no bytecode, so compile the common modules once instead of in many processes at a time.
$(READY): pyproject.toml constraints.txt setup.py bootstrap_peers.txt $(wildcard proto/p2pnet/v1/*.proto)
	test -x $(BIN)/python || { python=$$(PYTHON="$(PYTHON)" sh tools/find-python.sh) && "$$python" -m venv $(VENV); }
	sh tools/install.sh $(VENV) dev
	$(BIN)/python -c "import torch._dynamo, p2pnet.api.blocking, p2pnet.node.pnode"
	$(BIN)/python -m compileall -q -j 0 p2pnet
	@touch $(READY)

# hivemind and its Go libp2p daemon, for interoperability tests and benchmarks.
$(NEIGHBOUR): $(READY) tools/install-hivemind.sh
	sh tools/install-hivemind.sh $(VENV)
	@touch $(NEIGHBOUR)

# Outside the environment, where other libraries would find and load pandas and datasets.
$(TRL)/.ready: $(READY)
	$(BIN)/pip install --quiet --upgrade --no-deps --target $(TRL) trl==1.20.0 datasets==5.2.0 \
	  dill==0.4.1 multiprocess==0.70.19 pandas xxhash
	@touch $@

# In a separate environment, as they need other versions of p2pnet's dependencies.
$(PROGRAMS)/.ready: $(READY)
	test -x $(PROGRAMS)/bin/python || $(BIN)/python -m venv $(PROGRAMS)
	$(PROGRAMS)/bin/pip install --quiet openai anthropic instructor langchain langchain-openai \
	  'litellm[proxy]' llama-index-embeddings-openai-like llama-index-llms-openai-like llm \
	  openai-agents 'pydantic-ai-slim[openai]'
	@touch $@

# Runs exported GGUF files.
$(LLAMA)/.ready:
	micromamba create --yes --quiet --prefix $(CURDIR)/$(LLAMA) --channel conda-forge 'llama.cpp=*=cpu*'
	@touch $@

$(WINDOWS)/.ready: $(READY) tools/wine.sh tools/wine_workarounds.py
	PATH="$(CURDIR)/$(BIN):$$PATH" tools/wine.sh setup
	@touch $@

$(ARM64)/.ready: $(READY) tools/arm64.sh
	PATH="$(CURDIR)/$(BIN):$$PATH" tools/arm64.sh setup
	@touch $@

# Sphinx and its extensions.
$(SPHINX): $(READY)
	sh tools/install.sh $(VENV) docs
	@touch $(SPHINX)

# Optional: without it, diagrams are shown as their source text.
$(DIAGRAMS):
	-npm install --silent --no-fund --no-audit --prefix $(VENV)/diagrams mermaid@13.0.0

clean:
	rm -rf $(VENV) build dist p2pnet.egg-info p2pnet/v1 p2pnet/bootstrap_peers.txt .mypy_cache .pytest_cache .ruff_cache .hypothesis
