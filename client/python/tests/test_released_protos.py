"""The proto files still define every method, field and enum value of the last release."""

import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
)

ROOT = Path(__file__).parents[3]


def definitions(root: Path, scratch: Path) -> Iterator[str]:
    """One line for each definition in the proto files of the repository at `root`."""
    crates = ["client", "placement", "raftstore", "kvserver/mq"]
    directories = [root / crate / "proto" for crate in crates]
    output = scratch / "descriptors"
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--descriptor_set_out={output}"]
    for directory in directories:
        # Two directories have a members.proto, so each is compiled with its own directory first.
        files = [str(file) for file in sorted(directory.rglob("*.proto"))]
        includes = [f"-I{path}" for path in [directory, *directories]]
        subprocess.run([*command, *includes, *files], check=True)
        for file in FileDescriptorSet.FromString(output.read_bytes()).file:
            yield from types(file.package, file.message_type, file.enum_type)
            for service in file.service:
                for it in service.method:
                    request = "stream " * it.client_streaming + it.input_type
                    response = "stream " * it.server_streaming + it.output_type
                    yield f"{file.package}.{service.name}/{it.name} {request} -> {response}"


def types(
    scope: str, messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]
) -> Iterator[str]:
    for enum in enums:
        yield from (f"{scope}.{enum.name}.{value.name} = {value.number}" for value in enum.value)
    for message in messages:
        name = f"{scope}.{message.name}"
        for field in message.field:
            label = "repeated " * (field.label == field.LABEL_REPEATED)
            label += "optional " * field.HasField("oneof_index")
            kind = field.type_name or FieldDescriptorProto.Type.Name(field.type)[5:].lower()
            yield f"{name}.{field.name} = {field.number} {label}{kind}"
        yield from types(name, message.nested_type, message.enum_type)


def released(version: str) -> set[str]:
    return set((ROOT / f"tests/fixtures/{version}/protos").read_text().splitlines())


@pytest.fixture(scope="module")
def present(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    return set(definitions(ROOT, tmp_path_factory.mktemp("protos")))


def test_no_definition_is_removed_or_changed(present: set[str]) -> None:
    assert len(released("0.5")) > 1000
    assert released("0.5") - present == set()


def test_the_published_files_define_the_same_protocol(tmp_path: Path) -> None:
    def compiled(directory: Path) -> list[FileDescriptorProto]:
        output = tmp_path / "descriptors"
        command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{directory}", f"-o{output}"]
        subprocess.run([*command, *directory.rglob("*.proto")], check=True)
        files = FileDescriptorSet.FromString(output.read_bytes()).file
        return sorted(files, key=lambda file: (file.package, Path(file.name).name))

    subprocess.run([ROOT / "scripts/protos", tmp_path, "example.com/app"], check=True)
    for source, file in zip(compiled(ROOT / "client/proto"), compiled(tmp_path), strict=True):
        directory = source.package.replace(".", "/")
        assert file.name == f"{directory}/{Path(source.name).name}"
        assert file.options.go_package.startswith(f"example.com/app/{directory};")
        assert file.options.java_package.startswith("flotilla.proto.")
        for field in ("package", "message_type", "enum_type", "service"):
            published = str(getattr(file, field)).replace("ServerOfUsers", "UsersServer")
            assert published == str(getattr(source, field))
