# Everything happens in .venv, which is made on first use. `make help` lists the targets.
PYTHON ?= python3
UV     ?= uv
CORES  := $(shell getconf _NPROCESSORS_ONLN)
VENV   := .venv
BIN    := $(VENV)/bin
PIP    := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --constraint constraints.txt
# Compiles only the modules that every run imports; pip would compile all of them, on one core.
COMPILE := $(BIN)/python -c "import lightning_sgd.cli.training, sklearn.datasets, torch._dynamo"
OLDEST   := $(shell sed -n 's/^  "\(lightning\|torch\)>=\([0-9.]*\).*/\1==\2/p' pyproject.toml)
OLDEST_STANDALONE := pytorch-lightning==$(shell sed -n 's/^OLDEST = Version("\(.*\)")/\1/p' lightning_sgd/_lightning/bases.py)

export OMP_NUM_THREADS ?= 1
# Containers often set this; every process of the tests would then compile the package again.
unexport PYTHONDONTWRITEBYTECODE
# One more test worker than cores, because many tests wait for ranks.
export PYTEST_XDIST_AUTO_NUM_WORKERS ?= $(shell expr $(CORES) + 1)
# Debian's package, unpacked without root where it is not installed.
export FASHION_MNIST ?= $(firstword $(wildcard /usr/share/datasets/fashion-mnist) $(VENV)/data/usr/share/datasets/fashion-mnist)

.DEFAULT_GOAL := help
.PHONY: help fast-venv demo elastic finetune tables check test test-sample $(VENV)/changed.txt test-all test-cpu test-devices test-standalone test-gpu matrix fuzz fuzz-noise fuzz-strategies lint docs oldest newest ecosystem trackers bench netlab netlab-advice netlab-latency netlab-text netlab-transformer bench-elastic examples defaults study reproduce build try-wheel installs constraints clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# pyenv, for one, builds Python without profile-guided optimization, and the tests spend most of their time in the interpreter.
fast-venv: ## Create .venv, if it is missing, from conda-forge's optimized build of your Python version; needs micromamba
ifeq ($(wildcard $(BIN)/python),)
	micromamba create --quiet --yes --prefix "$(abspath $(VENV))/python" --override-channels --channel conda-forge \
		python=$$($(PYTHON) -c "import sysconfig; print(sysconfig.get_python_version())")
	$(VENV)/python/bin/python -m venv $(VENV)
	$(PIP) --upgrade setuptools
endif

# An existing environment keeps its interpreter: running venv with another Python would mix the two.
$(VENV)/.torch: pyproject.toml constraints.txt
	test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	@echo "Installing torch into $(VENV) ..."
	$(PIP) torch
	@touch $@

$(VENV)/.run: $(VENV)/.torch
	@echo "Installing what training needs into $(VENV) ..."
	$(PIP) --editable '.[examples,report]'
	@$(COMPILE)
	@touch $@

$(VENV)/.dev: $(VENV)/.torch
	@echo "Installing the package and the development tools into $(VENV) ..."
	$(PIP) --editable '.[dev]'
	@$(COMPILE)
	@touch $@ $(VENV)/.run

$(VENV)/.huggingface: $(VENV)/.run
	@echo "Installing transformers and peft into $(VENV) ..."
	$(PIP) --editable '.[huggingface]'
	@touch $@

$(VENV)/.elastic: $(VENV)/.run
	@echo "Installing torchft into $(VENV) ..."
	$(PIP) --editable '.[elastic]'
	@touch $@

demo: $(VENV)/.run ## Train a digit classifier on 2 ranks with NovoGrad, Local SGD and two monitors, and write an HTML report
	$(BIN)/lightning-sgd fit --config examples/demo.yaml
	$(BIN)/lightning-sgd report runs/demo

elastic: $(VENV)/.elastic ## Train 3 replicas, kill and restart one, compare their weights and write an HTML report (x86-64 Linux)
	$(BIN)/python examples/kill_a_replica.py

finetune: $(VENV)/.huggingface ## Fine-tune distilgpt2 with LoRA on 2 ranks and write an HTML report; TEXT=FILE uses your text
	$(BIN)/lightning-sgd fit --config examples/finetune/config.yaml $(if $(TEXT),--data.path "$$TEXT")
	$(BIN)/lightning-sgd report runs/finetune

# With METHOD, a run may find no case, for which pytest exits with 5.
PYTEST = $(BIN)/python -m pytest $(MATRIX) $(if $(METHOD),--method '$(METHOD)')
MAYBE_NONE = $(if $(METHOD),|| test $$? = 5)

check: lint ## Check style and types, and run the quick tests
	$(PYTEST) -n $(CORES) -m "not slow and not ranks"

ifdef METHOD
test: test-all
else
test: $(VENV)/.dev ## Run the core tests; METHOD=local_sgd runs every test of one method instead
	$(PYTEST) -n $(CORES) -m core
endif

test-all: test-cpu test-devices test-standalone ## Run every test of the package, with a covering subset of each matrix

COMMIT := $(shell git rev-parse --short HEAD 2>/dev/null)
SEED   := $(or $(COMMIT),$(shell date +%s))
# The argument is the budget of one pytest run, in the CPU seconds of tests/slow.txt. That of test-cpu includes `make test`.
sample = $(if $(IS_SAMPLE),--budget=$(1) --seed=$(SEED) --changed=$(VENV)/changed.txt)

test-sample: IS_SAMPLE = true
test-sample: $(VENV)/changed.txt $(FASHION_MNIST) test-all ## Run what CI adds to test: stored data, drills, the cases of the last commits and a rotating sample

$(VENV)/changed.txt: $(VENV)/.dev
	@echo "The seed is $(SEED). To repeat this sample: make test-sample COMMIT=$(COMMIT) SEED=$(SEED)"
	-git log --max-count=15 --name-only --format= $(COMMIT) >$@

test-cpu: $(VENV)/.dev
	$(PYTEST) $(call sample,1400) $(if $(IS_SAMPLE),-m "not core or full_matrix") --durations=30

test-devices: $(VENV)/.dev ## Run the device tests for CUDA and MPS, in simulation where the hardware is absent
	TEST_DEVICE=cuda $(PYTEST) $(call sample,50) -n $(CORES) tests/devices $(MAYBE_NONE)
	TEST_DEVICE=mps $(PYTEST) $(call sample,30) -n $(CORES) tests/devices $(MAYBE_NONE)

CONFORMANCE := $(wildcard tests/callbacks/test_conformance*.py tests/*/test_conformance_lightning.py) \
	tests/optimizers/test_conformance_resume.py $(addprefix tests/strategies/test_,conformance.py checkpoints.py habits.py)

test-standalone: $(VENV)/.dev ## Run a covering subset of the conformance suites in a pytorch_lightning Trainer; part of test-all
	TEST_NAMESPACE=pytorch_lightning $(PYTEST) -n $(CORES) $(if $(MATRIX),,--one-case-each) tests/standalone $(sort $(CONFORMANCE)) -k "not our_command and not printed_config" $(MAYBE_NONE)

test-gpu: $(VENV)/.dev ## Run the device tests and benchmarks on real GPUs, over NCCL where there are two
	PYTHON=$(BIN)/python bash .ci/test_gpu

matrix: MATRIX = --full-matrix
matrix: export NUM_FAULTS = 5
matrix: $(FASHION_MNIST) test-all ## Run every combination, sweep and measurement, the tests of the harness and the scripts, and the example configs at full length
	$(BIN)/python examples/run_all.py

fuzz: $(VENV)/.dev ## Judge per-sample scores on new generated programs; FUZZ="--first 0 --count 1000" passes options
	PYTHONPATH=tests $(BIN)/python -m support.programs --jobs $(CORES) $(FUZZ)

fuzz-noise: $(VENV)/.dev ## Judge the noise scale and the tail index likewise; about 7 s per program
	PYTHONPATH=tests $(BIN)/python -m support.noise_judge $(FUZZ)

fuzz-strategies: $(VENV)/.dev ## Judge the strategies on generated modules that edit optimizers, weights and checkpoints
	OMP_NUM_THREADS=1 PYTHONPATH=tests $(BIN)/python -m support.user_code $(FUZZ)

lint: $(VENV)/.dev ## Check style, types, private names and the direction of imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python .ci/check_namespaces.py
	$(BIN)/python .ci/check_private_names.py

tables: $(VENV)/.dev ## Regenerate the frozen API surface and the tables of the documentation
	$(BIN)/python -m pytest -n 0 -q -k test_surface --write-surface --write-compatibility
	$(BIN)/python docs/_ext/tables.py

docs: $(VENV)/.dev ## Build the documentation, strictly, into docs/_build/html
	$(BIN)/sphinx-build --fail-on-warning --keep-going --nitpicky --builder html docs docs/_build/html

examples: $(VENV)/.dev ## Run a short form of every example
	$(BIN)/python examples/run_all.py --quick

APT := apt-get -qq -o Dir::State::lists=$(abspath $(VENV))/data/lists -o Dir::Cache=$(abspath $(VENV))/data/cache

$(VENV)/data/usr/share/datasets/fashion-mnist: | $(VENV)/.run
	@command -v apt-get >/dev/null || { echo "Set FASHION_MNIST to the folder of Fashion-MNIST's IDX files."; exit 1; }
	mkdir -p $(VENV)/data/lists/partial $(VENV)/data/cache
	cd $(VENV)/data && $(APT) update && $(APT) download dataset-fashion-mnist && dpkg -x dataset-fashion-mnist*.deb .

defaults: $(VENV)/.run $(FASHION_MNIST) ## Check that no default diverges on Fashion-MNIST, in two minutes
	rm -rf runs/defaults
	$(BIN)/lightning-sgd study defaults --data $(FASHION_MNIST) --output runs/defaults --jobs 2

study: $(VENV)/.run $(FASHION_MNIST) ## Compare every method with its tuned control on three workloads, over an hour; resumable
	$(BIN)/lightning-sgd study --data $(FASHION_MNIST) --jobs $(CORES)

reproduce: $(VENV)/.dev ## Repeat the experiments behind the papers' claims, several hours; resumable
	$(BIN)/lightning-sgd reproduce

.venv-oldest/.done: pyproject.toml
	$(PYTHON) -m venv .venv-oldest
	.venv-oldest/bin/python -m pip install --quiet --disable-pip-version-check --no-compile $(OLDEST) $(OLDEST_STANDALONE) --editable '.[dev]'
	@touch $@

oldest: .venv-oldest/.done ## Run the core tests, two ranks per strategy included, with the oldest supported lightning and torch, in .venv-oldest
	.venv-oldest/bin/python -m pytest -n $(CORES) -m core
	TEST_NAMESPACE=pytorch_lightning .venv-oldest/bin/python -m pytest -n $(CORES) tests/standalone

# The newest version for which torch has wheels. If it is not installed, micromamba fetches it.
NEWEST_PYTHON ?= 3.15
NEWEST := .venv-newest/$(NEWEST_PYTHON)

$(NEWEST)/bin/pip:
	python$(NEWEST_PYTHON) -m venv $(NEWEST) || \
		micromamba create --quiet --yes --prefix "$(abspath $(NEWEST))" --override-channels --channel conda-forge python=$(NEWEST_PYTHON) pip

newest: $(NEWEST)/bin/pip ## Run the core tests with the newest Python that torch supports and the latest release of every package, in .venv-newest
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --upgrade --upgrade-strategy eager --editable '.[dev]'
	$(NEWEST)/bin/lightning-sgd doctor
	$(NEWEST)/bin/python -m pytest -n $(CORES) -m core
	TEST_NAMESPACE=pytorch_lightning $(NEWEST)/bin/python -m pytest -n $(CORES) tests/standalone

.venv-ecosystem/.done: pyproject.toml benchmarks/ecosystem/requirements.txt
	$(PYTHON) -m venv .venv-ecosystem
	.venv-ecosystem/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --requirement benchmarks/ecosystem/requirements.txt --editable .
	@touch $@

ecosystem: trackers .venv-ecosystem/.done ## Run trackers, and add the plug-ins to the models of six public libraries, in .venv-ecosystem (7 GB; not on Windows)
	.venv-ecosystem/bin/python -m benchmarks.ecosystem

# An environment of their own: with TensorBoard installed, the six libraries would get another default logger.
.venv-trackers/.done: pyproject.toml benchmarks/ecosystem/trackers.txt
	$(PYTHON) -m venv .venv-trackers
	.venv-trackers/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --requirement benchmarks/ecosystem/trackers.txt --editable '.[examples,report]'
	@touch $@

trackers: .venv-trackers/.done ## Check runs under W&B (offline), MLflow (files and SQLite) and TensorBoard, with forks and a failing store, in .venv-trackers
	.venv-trackers/bin/python -m benchmarks.ecosystem.trackers

bench: $(VENV)/.dev ## Benchmark every method beside its peers; those on Fashion-MNIST only where it is installed
	for script in $(filter-out %/batch_size_advice.py %/compression.py %/feature_collapse.py %/gradient_clipping.py %/priority_workloads.py %/wrong_labels.py,$(wildcard benchmarks/[!_]*.py)); do $(BIN)/python -m benchmarks.$$(basename $$script .py) || exit 1; done
	for method in ml_bfgs novograd signprox tail_averaging tra; do $(BIN)/python -m benchmarks.optimizers --method $$method || exit 1; done
	$(BIN)/python -m benchmarks.pretrained
	if [ -d /usr/share/datasets/fashion-mnist ]; then $(BIN)/python -m benchmarks.pretrained.rescaling && $(BIN)/python -m benchmarks.feature_collapse; fi
	if [ -d /usr/share/datasets/fashion-mnist ]; then \
		for name in batch_size_advice compression gradient_clipping priority_workloads; do $(BIN)/python -m benchmarks.$$name || exit 1; done; \
		$(BIN)/python -m benchmarks.skip_bad_steps faults && \
		$(BIN)/python -m benchmarks.wrong_labels --parts overhead published large && $(BIN)/python -m benchmarks.backdoors; fi

netlab: $(VENV)/.dev ## Compare strategies on hosts with slow links, in network namespaces (Linux, root), 12 minutes
	$(BIN)/python -m benchmarks.netlab
	$(BIN)/python -m benchmarks.netlab.model

netlab-advice: $(VENV)/.dev ## Follow CommunicationMonitor's advice on 2 hosts at three rates (Linux, root), 20 minutes
	$(BIN)/python -m benchmarks.netlab.advice
	$(BIN)/python -m benchmarks.netlab.advice.payloads

netlab-latency: $(VENV)/.dev ## Time gossip and Local SGD on 8 hosts at 20 ms, with stragglers (Linux, root), a quarter of an hour
	$(BIN)/python -m benchmarks.netlab.latency

netlab-text: $(VENV)/.dev ## Measure distilgpt2's time to DDP's loss on 2 hosts with slow links (Linux, root), half an hour
	$(BIN)/lightning-sgd study benchmarks/studies/distilgpt2_schedules.yaml
	cp $(addprefix runs/study/study_distilgpt2_schedules,.json .md) docs/results
	$(BIN)/python -m benchmarks.netlab.time_to_loss

netlab-transformer: $(VENV)/.dev ## Train a transformer on 2 hosts of 2 ranks at 100 Mbit/s (Linux, root), a quarter of an hour
	$(BIN)/python -m benchmarks.netlab.transformer

bench-elastic: $(VENV)/.dev ## Measure Elastic Local SGD's speed and its recovery from faults, in network namespaces (Linux, root)
	$(BIN)/python -m benchmarks.elastic

build: $(VENV)/.dev ## Build sdist and wheel into dist/
	$(BIN)/python -m build

VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
SDIST   := dist/lightning_sgd-$(VERSION).tar.gz
WHEEL   := dist/lightning_sgd-$(VERSION)-py3-none-any.whl
TRY     := PYTHON=$(PYTHON) bash .ci/try_distributions

$(WHEEL): pyproject.toml $(shell find lightning_sgd callbacks strategies command -name '*.py')
	$(MAKE) build

try-wheel: $(WHEEL) ## Install the wheel into an empty environment with only torch pinned, and run what the README shows
	$(TRY) $(WHEEL) -- $(shell grep '^torch==' constraints.txt)

installs: build ## Do the same with wheel and sdist, with the oldest and the pinned lightning and torch
	$(TRY) $(WHEEL) $(SDIST) -- $(OLDEST)
	$(TRY) $(WHEEL) $(SDIST) -- --constraint constraints.txt torch lightning

# uv keeps the versions that the file already has, where they fit.
constraints: ## Regenerate constraints.txt, and check it for each Python and platform; needs uv. UPGRADE="rich ruff" raises those
	$(UV) pip compile --quiet --no-python-downloads pyproject.toml --all-extras --universal --python-version 3.10 --only-binary :all: \
		$(addprefix --upgrade-package ,$(UPGRADE)) --no-annotate --custom-compile-command "make constraints" --output-file constraints.txt
	UV=$(UV) bash .ci/check_constraints

clean: ## Remove everything that can be made again
	rm -rf $(VENV) .venv-oldest .venv-newest .venv-ecosystem build dist docs/_build *.egg-info runs lightning_logs
