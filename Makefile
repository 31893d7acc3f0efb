# Development commands. They need GNU make, a POSIX shell, and Python 3.14 or 3.15 with pip. Everything else
# is installed into .venv, pinned with hashes. `make help` lists the targets.

SHELL := /bin/sh
VENV := .venv
BIN := $(VENV)/bin
BUILD := .build
# The checks and the quick tests use the optional dependencies in TESTED.
TESTED := beancount relay console pdf peers tracing
OPTIONAL := $(TESTED) long site
PACKAGES := engine router operations cli apps chaos bench docs/generator client/postingengine client/postingengine_pytest.py deploy/release.py requirements/record_wheels.py

# .python-version names 3.14, because Beancount has no wheel for 3.15. With another version, `make setup` omits
# Beancount, whose tests then skip, and `make beancount` builds it with a C compiler and m4.
NEWEST_PYTHON ?= python3.15
# Prints the path of the first usable interpreter among the commands $1. It needs pip, but not ensurepip. Each command is
# also tried outside the checkout, because pyenv may run no other version than that of .python-version here.
find_python = $(shell for name in $1; do for folder in . /; do (cd $$folder && $$name -c \
	'import sys, pip, venv; sys.version_info < (3, 14) and sys.exit(1); print(sys.executable)') 2>/dev/null && exit; done; done)
PYTHON ?= $(call find_python,python$$(cat .python-version) $(NEWEST_PYTHON) python3)
PIP = $(PYTHON) -m pip --python $(BIN)/python --disable-pip-version-check --quiet
# Pip writes no bytecode, because few of the installed modules are ever imported.
INSTALL = $(PIP) install --require-hashes --no-compile
APT = timeout 600 apt-get --quiet --yes -o DPkg::Lock::Timeout=300

export HYPOTHESIS_PROFILE ?= dev
# Let Python cache bytecode, because the tests start hundreds of processes.
unexport PYTHONDONTWRITEBYTECODE
PROCESSES ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
SEEDS ?= 500
SEED ?= 1
SEARCH_SECONDS ?= 120
SEARCH_ORDER ?= $(shell git rev-parse --short=8 HEAD 2>/dev/null)
KILLS ?= 50
IMAGES ?= 200
BENCH_GROUPS ?= 2
BENCH_REPLICAS ?= 1
BENCH_OPTIONS ?=
RELEASE_FOLDER ?= dist
BUILDER ?= podman
BASE ?= python:$(shell $(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])')-slim
IMAGE ?= posting-engine:$(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)

# Gives the option $1 the value of the variable $2, unless that value comes from the environment, where it has other uses.
option = $(if $(filter command line,$(origin $2)),$1 $($2))

# Run one benchmark at a time, because two would distort each other's results.
ALONE = lock=$${TMPDIR:-/tmp}/posting-engine-bench.lock; flock --nonblock $$lock true \
	|| echo "Waiting for another benchmark to finish." >&2; exec flock $$lock

# Run two jobs, so that kernels compile while pip installs and tests run during the checks.
MAKEFLAGS += --jobs=2

.DELETE_ON_ERROR:
.PHONY: help setup setup-runtime debian debian-gate s3-server platform-tools requirements proto reference screenshots docs baseline check \
	format test test-quick test-unit test-failed test-money test-rules test-newest test-long test-search demo image release up \
	bench-smoke bench-secure bench-contention bench-peers bench-sizes chaos chaos-controls crashpoints simulate clean $(OPTIONAL)

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 16

setup: $(BUILD)/dev.stamp $(BUILD)/kernels.stamp $(BUILD)/mypy.stamp $(BUILD)/pytest.stamp ## install the dependencies of `make test` into .venv

setup-runtime: $(BUILD)/runtime.stamp $(BUILD)/kernels.stamp ## install only the engine into .venv

console: ## install the dependencies of `posting-engine console`
relay: ## install the dependencies of `posting-engine relay`
pdf: ## install the dependencies of PDF statements
beancount: ## install the dependencies of `posting-engine import beancount`
peers: ## install the dependencies of `make bench-peers`
tracing: ## install the dependencies of tracing
$(OPTIONAL): %: $(BUILD)/%.stamp

# A new .python-version replaces the interpreter, but keeps the old packages, because a running cluster still needs them.
$(VENV)/pyvenv.cfg: .python-version
	@test -n "$(PYTHON)" || { echo "No Python 3.14 or later with pip is on the PATH: install one, or name it with PYTHON=."; exit 1; }
	rm -f $(BIN)/python*
	$(PYTHON) -m venv --without-pip $(VENV)

# Pip uses one processor, so two jobs each install a part of runtime.txt. `select_pins` prints the pins of the large
# packages if $1 is 1, or the others. The build of PySyncObj imports cryptography, and would crash on a half-written
# library, so both must be in the same part.
LARGE_PACKAGES := grpcio|llvmlite|numba|numpy
select_pins = awk '/^[a-z]/ { is_large = /^($(LARGE_PACKAGES))==/ } is_large == $1' requirements/runtime.txt
.INTERMEDIATE: $(BUILD)/large.pins $(BUILD)/small.pins

$(BUILD)/large.pins: requirements/runtime.txt $(VENV)/pyvenv.cfg
	@mkdir -p $(BUILD) && $(call select_pins,1) >$@
	$(INSTALL) --no-deps -r $@
	@$(BIN)/python -m compileall -qq $(PACKAGES) || true

$(BUILD)/small.pins: requirements/build.txt requirements/runtime.txt $(VENV)/pyvenv.cfg
	@mkdir -p $(BUILD) && $(call select_pins,0) >$@
	$(INSTALL) -r requirements/build.txt
	$(INSTALL) --no-deps --no-build-isolation --use-pep517 -r $@

$(BUILD)/runtime.stamp: $(BUILD)/large.pins $(BUILD)/small.pins pyproject.toml client/pyproject.toml
	$(PIP) install --no-deps --no-build-isolation --editable .
	@touch $@

# One pip command takes a third of the time of one command per file.
WITH_WHEELS = $(filter-out $(if $(shell ls $(BIN)/python$$(cat .python-version) 2>/dev/null),,beancount),$(TESTED))
$(BUILD)/dev.stamp: $(patsubst %,requirements/%.txt,dev $(TESTED)) $(BUILD)/runtime.stamp
	$(INSTALL) $(patsubst %,-r requirements/%.txt,dev $(WITH_WHEELS))
	@touch $(WITH_WHEELS:%=$(BUILD)/%.stamp) $@

# These files share packages, which two pip commands must not install at the same time.
$(BUILD)/long.stamp: | $(BUILD)/dev.stamp
.PHONY: setup-long
setup-long: setup $(BUILD)/long.stamp
	$(MAKE) site

$(OPTIONAL:%=$(BUILD)/%.stamp): $(BUILD)/%.stamp: requirements/%.txt $(BUILD)/runtime.stamp
	$(INSTALL) -r $<
	@touch $@

# Compile the kernels once, before several processes would each compile them. Other checkouts share the cache.
$(BUILD)/kernels.stamp: $(BUILD)/runtime.stamp $(wildcard engine/core/*.py engine/core/*/*.py engine/core/*/*/*.py)
	$(if $(HOME),NUMBA_CACHE_DIR=$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/posting-engine) $(BIN)/posting-engine warm-up
	@touch $@

# Fill the caches of mypy and pytest once. Without its cache, every pytest worker would compile all test files. Errors
# are left for `make test` to report.
$(BUILD)/mypy.stamp: $(BUILD)/dev.stamp
	$(BIN)/mypy --strict $(PACKAGES) >/dev/null || true
	@touch $@

$(BUILD)/pytest.stamp: $(BUILD)/dev.stamp | $(BUILD)/kernels.stamp
	$(BIN)/pytest -qq --collect-only -m "not long" >/dev/null || true
	@touch $@

debian: ## install the missing packages of requirements/debian.txt, if apt-get can
debian-gate: ## install only the Debian packages that .ci/run needs
debian debian-gate:
	@export DEBIAN_FRONTEND=noninteractive; missing=; \
	for name in $$(sed $(if $(filter debian-gate,$@),-e '/debian-gate/{s/.*//;q;}') -e 's/#.*//' requirements/debian.txt); do \
		dpkg-query --show --showformat='$${Status}' $$name 2>/dev/null | grep -q ' installed$$' || missing="$$missing $$name"; done; \
	[ -z "$$missing" ] || $(APT) update >/dev/null 2>&1; absent=; \
	for name in $$missing; do $(APT) install --no-install-recommends $$name </dev/null >/dev/null 2>&1 || absent="$$absent $$name"; done; \
	[ -z "$$absent" ] || echo "Tests that need these packages of Debian are skipped, as apt-get cannot install them here:$$absent."

# Installs the packages $2 from conda-forge into the folder $1 below $(BUILD).
conda_create = timeout 600 micromamba create --quiet --yes --prefix $(CURDIR)/$(BUILD)/$1 --override-channels \
	--channel conda-forge $2 </dev/null >/dev/null 2>&1

# Debian has no S3-compatible server, so SeaweedFS comes from conda-forge.
s3-server: ## install the S3-compatible server for the tests of cold history, if micromamba can
	@test -x $(BUILD)/conda/bin/weed || $(call conda_create,conda,--file requirements/conda.txt) \
		|| echo "micromamba cannot install requirements/conda.txt here, so the tests of S3 need SeaweedFS on the PATH."

platform-tools: ## install Compose, Kubernetes and a Windows Python for the long tests, if micromamba can
	@test -x $(BUILD)/platforms/linux/bin/kubectl || $(call conda_create,platforms/linux,--file requirements/conda-platforms.txt) \
		|| echo "micromamba cannot install requirements/conda-platforms.txt here, so the tests that need it are skipped."
	@test -e $(BUILD)/platforms/windows/python.exe || $(call conda_create,platforms/windows,--platform win-64 python=$$(cat .python-version)) \
		|| echo "micromamba cannot install a Python for Windows here, so the test under Wine is skipped."

requirements: $(BUILD)/long.stamp ## pin requirements/*.in with hashes, for every supported Python and platform
	cd requirements && for name in build runtime dev $(OPTIONAL); do \
		../$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.14 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate $$name.in --output-file $$name.txt || exit 1; done
	$(BIN)/python requirements/record_wheels.py

proto: $(BUILD)/dev.stamp ## generate Python and Go code from the .proto files
	$(BIN)/python proto/contract.py generate

reference: setup ## generate docs/reference from the code
	$(BIN)/python -m docs.generator

screenshots: setup-long debian ## take the manual's pictures of the console again
	RECORD_SCREENSHOTS=1 $(BIN)/pytest -q tests/docs/test_screenshots.py

docs: $(BUILD)/site.stamp ## build the manual as a site in .build/site; fails on a broken link
	$(BIN)/mkdocs build

baseline: $(BUILD)/dev.stamp ## record the current gRPC API as the one that later changes must not break
	$(BIN)/python proto/contract.py baseline

check: $(BUILD)/mypy.stamp ## check formatting, lint, types, imports, generated code and API compatibility
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --strict $(PACKAGES)
	$(BIN)/lint-imports
	$(BIN)/python proto/contract.py check

format: $(BUILD)/dev.stamp ## format the code and apply ruff's fixes
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

test: ## run the checks and the quick tests: AREA=name of a test folder, such as router
	$(MAKE) --keep-going check test-quick

# A test that hangs times out and prints its stack. Tests spend part of their time waiting, so an extra worker keeps the
# CPUs busy.
PYTEST = $(BIN)/pytest -q --numprocesses=$$(($(PROCESSES) + 1)) --max-worker-restart=4 $(if $(filter command line,$(origin AREA)),--area=$(AREA))
# Each worker gets consecutive tests, which share their module's cluster. An idle worker takes tests from the others.
PYTEST_ALL = $(PYTEST) --dist=worksteal --record-durations=$(BUILD)/$@-durations.tsv

test-quick: setup
	$(PYTEST_ALL) --timeout=300 -m "not long"

test-unit: setup ## run only the quick unit tests
	$(PYTEST_ALL) --timeout=300 -m "not long" tests/unit

test-failed: ## rerun the failed tests of the last run, one at a time
	$(BIN)/pytest -q --timeout=900 --last-failed --last-failed-no-failures=none

# If TEST_DEADLINE is a Unix time, a test that has not started by then fails the run. TEST_PATHS narrows the selection.
test-money: setup debian-gate ## run the long tests that protect money
	$(PYTEST_ALL) --timeout=900 $(TEST_DEADLINE:%=--deadline=%) -m "long and money and not extra_seed" $(TEST_PATHS)

# These tests have no races, because .ci/run never retries them. They leave no record for `make test-failed`, which may
# use another Python.
RULE_TESTS := tests/unit/engine/core tests/unit/engine/payments tests/unit/client/test_shares.py tests/golden tests/model \
	$(wildcard tests/property/test_core_*.py) $(patsubst %,tests/property/test_%.py,account_controls chain_totals ledger_invariants)
README_TEST := tests/docs/test_examples.py::test_documentation_examples_print_the_documented_output[README.md]

test-rules: $(BUILD)/dev.stamp $(BUILD)/kernels.stamp ## run the quick tests of money's rules, and the README's payment
	$(PYTEST_ALL) -p no:cacheprovider --timeout=300 -m "not long" $(RULE_TESTS)
	$(BIN)/pytest -q -p no:cacheprovider --timeout=300 '$(README_TEST)'

test-newest: ## run `make test-rules` on Python 3.15, in an environment of its own
	@python='$(call find_python,$(NEWEST_PYTHON))'; \
	if [ -n "$$python" ]; then $(MAKE) PYTHON="$$python" BUILD=$(BUILD)/newest VENV=$(BUILD)/newest/venv test-rules; \
	else echo "The tests on the newest Python are skipped, because no $(NEWEST_PYTHON) with pip is on the PATH."; fi

test-long: setup-long debian s3-server platform-tools ## run the long tests, and the random tests with more examples
	HYPOTHESIS_PROFILE=ci $(PYTEST_ALL) --timeout=900 $(TEST_DEADLINE:%=--deadline=%) \
		-m "(long or hypothesis) and not extra_seed" $(TEST_PATHS)

test-search: setup ## try extra seeds of the random tests: SEARCH_SECONDS=number SEARCH_ORDER=any text
	$(PYTEST) --maxschedchunk=1 --timeout=300 -m extra_seed --search=$(SEARCH_SECONDS) --search-order="$(SEARCH_ORDER)"

demo: $(BUILD)/beancount.stamp $(BUILD)/kernels.stamp ## import a sample ledger while a leader is killed
	$(BIN)/posting-engine demo

image: image-wheels ## build a container image: BUILDER=podman|buildah|docker BASE=an image with Python and pip
	$(BUILDER) build --file deploy/Containerfile --build-arg BASE=$(BASE) --tag $(IMAGE) $(IMAGE_WHEELS)

# The wheels are built in .venv, because an isolated build would compile the kernels with the newest Numba. The image
# has the pinned Numba, so it would ignore that machine code and compile again in every new container.
IMAGE_WHEELS ?= $(BUILD)/image
IMAGE_REQUIREMENTS := runtime console pdf relay tracing
BUILD_WHEELS = $(PIP) wheel --no-deps --no-build-isolation --use-pep517 --wheel-dir $(IMAGE_WHEELS)
.PHONY: image-wheels
image-wheels: $(BUILD)/runtime.stamp
	rm -f $(IMAGE_WHEELS)/*.whl
	$(BUILD_WHEELS) --require-hashes $(IMAGE_REQUIREMENTS:%=-r requirements/%.txt)
	$(BUILD_WHEELS) .

release: setup-runtime ## build all packages into dist: GO_MODULE=path MAVEN_GROUP=group OFFLINE=1 ONLY=server|python|npm|go|java
	$(BIN)/python deploy/release.py --output $(RELEASE_FOLDER) $(GO_MODULE:%=--go-module %) $(MAVEN_GROUP:%=--maven-group %) \
		$(if $(OFFLINE),--offline) $(ONLY)

up: setup-runtime ## install, and run a cluster in ./data: GROUPS=number PORT=router's port HTTP=gateway's port
	$(BIN)/posting-engine up --folder data $(call option,--groups,GROUPS) $(call option,--port,PORT) $(if $(HTTP),--http $(HTTP))

bench-smoke: setup-runtime ## run a short benchmark and print one line of JSON
	$(ALONE) $(BIN)/python -m bench.smoke $(BENCH_OPTIONS)

bench-secure: setup-runtime ## measure the cost of TLS on every port
	$(ALONE) $(BIN)/python -m bench.secure $(BENCH_OPTIONS)

bench-contention: setup-runtime ## measure hot accounts and a payroll, and write an HTML report
	$(ALONE) $(BIN)/python -m bench.contention \
		--groups $(BENCH_GROUPS) --replicas $(BENCH_REPLICAS) --report $(BUILD)/bench $(BENCH_OPTIONS)

bench-peers: setup-runtime $(BUILD)/peers.stamp ## compare with PostgreSQL, and with TigerBeetle if it is installed
	$(ALONE) $(BIN)/python -m bench.peers --report $(BUILD)/bench $(BENCH_OPTIONS)

bench-sizes: setup-runtime ## check that a request's cost grows in proportion to its size
	$(ALONE) $(BIN)/python -m bench.sizes $(BENCH_OPTIONS)

chaos: setup-long ## kill processes and simulate power failures: KILLS=number IMAGES=number SEED=first
	AT_LENGTH=1 KILLS=$(KILLS) IMAGES=$(IMAGES) SEED=$(SEED) $(BIN)/pytest -q -s tests/chaos

chaos-controls: setup ## check that `posting-engine chaos` finds planted faults
	$(BIN)/pytest -q -v tests/apps/chaos/test_judge_planted_faults.py tests/chaos/test_chaos_runs.py

crashpoints: setup ## kill nodes and routers at each step of a cross-group transaction: SEED=first
	CRASHPOINTS=all CRASHPOINTS_ENDED_S=5 SEED=$(SEED) $(BIN)/pytest -q -s tests/chaos/test_crashpoints.py

simulate: setup ## simulate the replicated log and whole clusters in virtual time: SEEDS=number SEED=first
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) --seed $(SEED) --groups 3 --both
	for mode in busy contention disasters direct-disasters generated-disasters interleavings lifecycle placements routes routes-lifecycle shared \
		direct-contention direct-lifecycle direct-routes retries stray-contention stray-interleavings stray-lifecycle \
		stray-retries stray-routes generated-contention generated-direct-routes array-contention array-interleavings array-lifecycle array-retries array-routes \
		payments array-payments payments-contention payments-disasters; do \
		$(BIN)/python -m tests.checker $$mode --seeds $(SEEDS) --seed $(SEED) --jobs $(PROCESSES) || exit 1; done

clean: ## remove .venv and all generated files, but keep ./data
	rm -rf $(VENV) $(BUILD) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
	rm -rf *.egg-info client/*.egg-info
