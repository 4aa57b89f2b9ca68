# The test of the packages under their real supervisors. The Makefile includes this file.

# For `make lint-scripts`.
PACKAGING_SCRIPTS += packaging/image packaging/tests/base

.PHONY: test-shipped

test-shipped: ## restart peers of PACKAGE_OUT under load: the .deb under systemd, the image under podman; needs root
	@packaging/tests/run --shipped '$(PACKAGE_OUT)' '$(CARGO_TARGET_DIR)/shipped'
