"""Generates `flotilla.proto` from the repository's proto files whenever a wheel is built."""

import tempfile
from pathlib import Path
from typing import Any

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "flotilla/proto"
PROTOS = ["kv.proto", "watch.proto"]


class Generate(BuildHookInterface[Any]):
    """Writes the modules beside the sources, where editors and mypy find them too."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Runs protoc."""
        root = Path(self.root)
        in_sdist = root / "proto"
        source = in_sdist if in_sdist.is_dir() else root.parent / "proto"
        with tempfile.TemporaryDirectory() as folder:
            # A file's path becomes its module's name and its name in protobuf's global registry,
            # where a bare kv.proto would collide with that of etcd's clients.
            Path(folder, PACKAGE).mkdir(parents=True)
            for name in PROTOS:
                text = (source / name).read_text("utf-8")
                text = text.replace('\nimport "', f'\nimport "{PACKAGE}/')
                Path(folder, PACKAGE, name).write_text(text, "utf-8")
            kinds = ["python", "grpc_python", "mypy", "mypy_grpc"]
            outputs = [f"--{kind}_out={root / 'src'}" for kind in kinds]
            inputs = [f"{PACKAGE}/{name}" for name in PROTOS]
            if protoc.main(["protoc", f"-I{folder}", *outputs, *inputs]) != 0:
                raise RuntimeError(f"protoc failed on the files of {source}")
