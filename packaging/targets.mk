# The packages and their test. The Makefile includes this file.

## PACKAGE_OUT: for package and test-packages: the directory of the packages
PACKAGE_OUT ?= dist

# The tarball's files, for the rolling upgrade.
UNPACKED := $(CARGO_TARGET_DIR)/unpacked

# For `make lint-scripts`.
PACKAGING_SCRIPTS := packaging/build packaging/tests/run packaging/settings/before-stop $(wildcard packaging/debian/p*)

.PHONY: package test-packages

package: dist ## build a tarball and a .deb from the programs of `make dist`, into dist/
	@packaging/build '$(DIST)' '$(PACKAGE_OUT)'

test-packages: released ## test the output of `make package`: units, Helm chart, upgrade from 0.4; needs root
	@packaging/tests/run '$(PACKAGE_OUT)' '$(CARGO_TARGET_DIR)/kubernetes'
	@rm -rf '$(UNPACKED)' && mkdir '$(UNPACKED)'
	@tar -xf '$(PACKAGE_OUT)'/flotilla-[0-9]*.tar.gz -C '$(UNPACKED)' --strip-components=1
	FLOTILLA_BIN='$(UNPACKED)/bin' FLOTILLA_RELEASED='$(CARGO_TARGET_DIR)/released' $(E2E) upgrade::from_0_4
