# The packages and their test. The Makefile includes this file.

## PACKAGE_OUT: for package and test-packages: the directory of the packages
PACKAGE_OUT ?= dist

# For `make lint-scripts`.
PACKAGING_SCRIPTS := packaging/build packaging/tests/run packaging/settings/before-stop $(wildcard packaging/debian/p*)

.PHONY: package test-packages

package: dist ## build a tarball and a .deb from the programs of `make dist`, into dist/
	@packaging/build '$(DIST)' '$(PACKAGE_OUT)'

test-packages: ## install the output of `make package`, and run the units and the Helm chart; needs root
	@packaging/tests/run '$(PACKAGE_OUT)' '$(CARGO_TARGET_DIR)/kubernetes'
