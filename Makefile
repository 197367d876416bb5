# make demo    the main job: a swarm trains a network and survives three kills
# make test    lint, types, layers and the tests
# make more    the tests that `make test` leaves out: mutants, more seeds, more processes, other CPUs
# make s3      the object-store tests against compose.yaml's S3 server, from conda-forge (micromamba)
# make pythons `make test` with every Python that is supported, from conda-forge (micromamba)
# make bar     every test as written, the reliability bar's rows first of all: hours; ARGS='-k r18'
# make bench   beside hivemind and py-libp2p (docs/performance.md); ARGS=--quick or --smoke
# make programs  quickstarts of openai, langchain and others against two nodes (docs/api.md)
# make gpu     the GPU of this machine, or else its CPU, beside plain torch (docs/performance.md)
# make dist    a wheel and a source archive, in dist
# make docs    the documentation as a site, in build/docs; Node.js 20 and npm draw its diagrams
# Each works on a fresh clone: .venv is made first. `make clean` takes it away.

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PYTHONS := 3.11 3.12 3.13
NEIGHBOUR := $(VENV)/.neighbour
WRITER := $(VENV)/.writer
PROGRAMS := build/programs
S3 := build/s3
DIAGRAMS := $(VENV)/diagrams/node_modules

# Without bytecode on disk, every process compiles all of p2pnet, and pytest all tests.
unexport PYTHONDONTWRITEBYTECODE

# Tests of a file often share a swarm, and stay together. Those over processes wait for each other:
# hence more workers than cores.
TOGETHER := $(BIN)/pytest -n 3 --dist loadfile --no-loadscope-reorder
# Where there are tests with a marker: other files need not be loaded for them.
marked = $(sort $(shell grep -rlE --include='test_*.py' '$(1)' tests))

# Tests that compute with torch or compare with it, other than those over processes.
NUMERIC = $(filter-out tests/cluster/% tests/features/hivemind/% tests/packaging/%, \
  $(call marked,torch|plain_|three_models|by_hand|talkative))

.PHONY: demo test more other-cpus s3 pythons lint bar bench programs gpu dist docs clean setup

demo: $(READY)
	@$(BIN)/p2pnet demo $(ARGS)

test: $(NEIGHBOUR) lint
	$(TOGETHER) -m 'not more'

more: $(NEIGHBOUR)
	$(TOGETHER) -m 'more and not alone' $(call marked,mark\.more|mutant)
	$(BIN)/pytest -m alone $(call marked,mark\.alone)
	$(MAKE) other-cpus

# No test may pass only by one CPU's rounding: torch, MKL and oneDNN take other CPUs' code paths.
other-cpus: $(READY)
	ATEN_CPU_CAPABILITY=default MKL_CBWR=COMPATIBLE MKL_ENABLE_INSTRUCTIONS=SSE4_2 \
	  ONEDNN_MAX_CPU_ISA=SSE41 $(TOGETHER) -q -m 'not more' $(NUMERIC)
	if grep -q avx2 /proc/cpuinfo; then \
	  ATEN_CPU_CAPABILITY=avx2 MKL_CBWR=AVX2,STRICT MKL_ENABLE_INSTRUCTIONS=AVX2 \
	  ONEDNN_MAX_CPU_ISA=AVX2 $(TOGETHER) -q -m 'not more' $(NUMERIC); fi

s3: $(READY)
	test -x $(S3)/bin/weed || micromamba create --yes --quiet --prefix $(CURDIR)/$(S3) \
	  --channel conda-forge seaweedfs=4.18 docker-compose
	$(S3)/bin/docker-compose config --quiet
	PATH="$$PATH:$(CURDIR)/$(S3)/bin" $(BIN)/python tests/support/compose_s3.py $(BIN)/pytest \
	  tests/net/test_object_store.py tests/log/test_network_log.py tests/bar/test_r24_stores.py \
	  tests/cluster/training/test_state_in_a_bucket.py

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
	$(BIN)/pytest --as-written -s $(ARGS)

bench: $(READY) $(NEIGHBOUR)
	@$(BIN)/python -m benchmarks $(ARGS)

# In an environment of their own, as they want other versions of what p2pnet needs.
programs: $(READY)
	test -x $(PROGRAMS)/bin/python || $(BIN)/python -m venv $(PROGRAMS)
	$(PROGRAMS)/bin/pip install --quiet openai anthropic instructor langchain langchain-openai \
	  'litellm[proxy]' llama-index-embeddings-openai-like llama-index-llms-openai-like llm \
	  openai-agents 'pydantic-ai-slim[openai]'
	$(BIN)/pytest -s tests/cluster/features/test_programs.py

gpu: $(READY)
	@$(BIN)/python -m benchmarks --only device $(ARGS)

dist: $(READY)
	@mkdir -p dist build
	@$(BIN)/python -c "from setuptools import build_meta as it; it.build_sdist('dist'); it.build_wheel('dist')" >build/dist.log 2>&1 || { cat build/dist.log; exit 1; }
	@ls dist

docs: $(WRITER) $(DIAGRAMS)
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going -c docs/site . build/docs
	$(BIN)/pytest -q tests/test_site.py
	@echo "Open build/docs/index.html"

setup: $(READY)

# uv compiles nothing: what all processes load is compiled once, not by each that starts first.
$(READY): pyproject.toml constraints.txt setup.py bootstrap_peers.txt $(wildcard proto/p2pnet/v1/*.proto)
	test -x $(BIN)/python || { python=$$(PYTHON="$(PYTHON)" sh tools/find-python.sh) && "$$python" -m venv $(VENV); }
	sh tools/install.sh $(VENV) dev
	$(BIN)/python -c "import torch._dynamo, p2pnet.client.api, p2pnet.node.pnode"
	@touch $(READY)

# hivemind, and with it a Go libp2p daemon: what p2pnet is tested against and compared with.
$(NEIGHBOUR): $(READY) tools/install-hivemind.sh
	sh tools/install-hivemind.sh $(VENV)
	@touch $(NEIGHBOUR)

# What the site is made with.
$(WRITER): $(READY)
	sh tools/install.sh $(VENV) docs
	@touch $(WRITER)

# Without it, diagrams are shown as the text that they are made from.
$(DIAGRAMS):
	-npm install --silent --no-fund --no-audit --prefix $(VENV)/diagrams mermaid@13.0.0

clean:
	rm -rf $(VENV) build dist p2pnet.egg-info p2pnet/v1 p2pnet/bootstrap_peers.txt .mypy_cache .pytest_cache .ruff_cache .hypothesis
