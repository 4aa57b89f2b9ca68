"""The messages and stubs that the build generates from the proto files."""
