"""Generates `flotilla.proto` from the repository's proto files whenever a wheel is built."""

import re
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
    MethodOptions,
    ServiceDescriptorProto,
)
from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "flotilla/proto"
KV_PROTOS = ["kv.proto", "scheduling.proto", "watch.proto"]
# Generated modules reject every library that is older than their generator, although they call
# nothing new. An older generator has no wheels for the newest Python.
VERSION_CHECKS = {
    "_pb2.py": [
        r"^from google.protobuf import runtime_version .*\n",
        r"^_runtime_version.ValidateProtobufRuntimeVersion\([^)]*\)\n",
    ],
    "_pb2_grpc.py": [r"^_version_not_supported = False\n(?s:.*?)^    \)\n"],
}


class Generate(BuildHookInterface[Any]):
    """Writes the modules beside the sources, where editors and mypy find them too."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Runs protoc."""
        root = Path(self.root)
        in_sdist = root / "proto"
        source = in_sdist if in_sdist.is_dir() else root.parent / "proto"
        mq_protos = ["mq.proto", *sorted(f"mq/{file.name}" for file in source.glob("mq/*.proto"))]
        with tempfile.TemporaryDirectory() as folder:
            # A file's path becomes its module's name and its name in protobuf's global registry,
            # where a bare kv.proto would collide with that of etcd's clients.
            Path(folder, PACKAGE, "mq").mkdir(parents=True)
            for name in [*KV_PROTOS, *mq_protos]:
                text = (source / name).read_text("utf-8")
                text = re.sub(r'(?m)^import (public )?"', rf"\g<0>{PACKAGE}/", text)
                Path(folder, PACKAGE, name).write_text(text, "utf-8")

            def run(names: list[str], kinds: list[str], *flags: str) -> None:
                outputs = [f"--{kind}_out={root / 'src'}" for kind in kinds]
                inputs = [f"{PACKAGE}/{name}" for name in names]
                if protoc.main(["protoc", f"-I{folder}", *outputs, *flags, *inputs]) != 0:
                    raise RuntimeError(f"protoc failed on the files of {source}")

            run(KV_PROTOS, ["python", "grpc_python", "mypy", "mypy_grpc"])
            described = Path(folder, "mq.descriptors")
            run(mq_protos, ["python", "mypy"], f"-o{described}", "--include_source_info")
            files = FileDescriptorSet.FromString(described.read_bytes())
            for name in [*KV_PROTOS, *mq_protos]:
                remove_version_checks(root / "src" / PACKAGE / name)
        for path, parts in [
            (f"{PACKAGE}/mq_pb2_methods.py", mq_methods(files)),
            ("flotilla/aio/_mq_pb2_methods.py", aio_methods(files)),
        ]:
            (root / "src" / path).write_text("".join(parts), "utf-8")


def remove_version_checks(proto: Path) -> None:
    """Lets the modules of one proto file run with all versions that pyproject.toml allows."""
    for suffix, patterns in VERSION_CHECKS.items():
        module = proto.with_name(proto.stem + suffix)
        if not module.exists():
            continue
        text = module.read_text("utf-8")
        for pattern in patterns:
            text, count = re.subn(pattern, "", text, flags=re.MULTILINE)
            if count != 1:
                raise RuntimeError(f"{module} has an unknown version check: adapt VERSION_CHECKS")
        module.write_text(text, "utf-8")


MQ_HEAD = '''"""Generated from mq.proto by hatch_build.py."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from .._mq_calls import Calls, Effect, Method, Stream
from .._observer import observed
from . import mq_pb2 as pb


class Methods(Calls):
    """A function for each method of the metadata services, with the fields of its request."""
'''

MQ_METHOD = """
    @observed
    def {name}(self, *, {parameters}timeout: float | None = None) -> {result}:
        {doc!r}
        return self.{call}(
            Method({path!r}, Effect.{effect}, {request}, {response}), {{{fields}}}, timeout
        )
"""

AIO_HEAD = '''"""Generated from mq.proto by hatch_build.py."""

from ..mq import MqClient
from ._streams import streamed
from ._runner import ClientHandle, in_pool


class Methods(ClientHandle[MqClient]):
    """The asyncio form of each method of the metadata services."""

'''

EFFECTS = {MethodOptions.NO_SIDE_EFFECTS: "READ", MethodOptions.IDEMPOTENT: "IDEMPOTENT"}
# The type and the zero of a field. All other scalars are integers.
SCALARS = {
    FieldDescriptorProto.TYPE_STRING: ("str", '""'),
    FieldDescriptorProto.TYPE_BYTES: ("bytes", 'b""'),
    FieldDescriptorProto.TYPE_BOOL: ("bool", "False"),
    FieldDescriptorProto.TYPE_DOUBLE: ("float", "0.0"),
    FieldDescriptorProto.TYPE_FLOAT: ("float", "0.0"),
}


def mq_methods(files: FileDescriptorSet) -> Iterator[str]:
    """The source of the base of `MqClient`. Real functions, so that mypy and `help` know them."""
    yield MQ_HEAD
    messages: dict[str, DescriptorProto] = {}
    field_comments: dict[str, list[str]] = {}
    for file in files.file:
        for at, message in enumerate(file.message_type):
            name = f".{file.package}.{message.name}"
            messages[name] = message
            place = (file.MESSAGE_TYPE_FIELD_NUMBER, at, message.FIELD_FIELD_NUMBER)
            field_comments[name] = [
                f"{field.name}: {text}"
                for number, field in enumerate(message.field)
                if (text := comment(file, *place, number))
            ]
    for file in files.file:
        for at, service in enumerate(file.service):
            place = (file.SERVICE_FIELD_NUMBER, at, ServiceDescriptorProto.METHOD_FIELD_NUMBER)
            for number, method in enumerate(service.method):
                paragraphs = [comment(file, *place, number), *field_comments[method.input_type]]
                doc = "\n\n".join(textwrap.fill(text, 88) for text in paragraphs)
                path = f"/{file.package}.{service.name}/{method.name}"
                yield mq_method(path, method, messages[method.input_type], doc)


def aio_methods(files: FileDescriptorSet) -> Iterator[str]:
    """The source of the base of `aio.MqClient`."""
    yield AIO_HEAD
    for file in files.file:
        for service in file.service:
            for method in service.method:
                name = function_name(method)
                wrapper = "streamed" if method.server_streaming else "in_pool"
                yield f"    {name} = {wrapper}(MqClient.{name})\n"


def function_name(method: MethodDescriptorProto) -> str:
    """What the generated code calls a method."""
    return re.sub(r"(?<=.)[A-Z]", r"_\g<0>", method.name).lower()


def mq_method(path: str, method: MethodDescriptorProto, request: DescriptorProto, doc: str) -> str:
    """The source of one function."""
    response = class_name(method.output_type)
    return MQ_METHOD.format(
        name=function_name(method),
        parameters="".join(f"{f.name}: {annotation(request, f)}, " for f in request.field),
        result=f"Stream[{response}]" if method.server_streaming else response,
        doc=doc,
        call="_stream" if method.server_streaming else "_unary",
        path=path,
        effect=EFFECTS.get(method.options.idempotency_level, "WRITE"),
        request=class_name(method.input_type),
        response=response,
        fields=", ".join(f"{field.name!r}: {field.name}" for field in request.field),
    )


def annotation(message: DescriptorProto, field: FieldDescriptorProto) -> str:
    """A parameter's type and default. None leaves out what the wire can tell from zero."""
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            key, value = (type_and_zero(part)[0] for part in entry.field)
            return f"Mapping[{key}, {value}] | None = None"
    name, zero = type_and_zero(field)
    if field.label == field.LABEL_REPEATED:
        return f"Iterable[{name}] = ()"
    if zero == "None" or field.HasField("oneof_index"):
        return f"{name} | None = None"
    return f"{name} = {zero}"


def type_and_zero(field: FieldDescriptorProto) -> tuple[str, str]:
    """Of one value of a field."""
    if field.type == field.TYPE_MESSAGE:
        return class_name(field.type_name), "None"
    return SCALARS.get(field.type, ("int", "0"))


def class_name(message: str) -> str:
    """What the generated code calls a message."""
    return "pb." + message.removeprefix(".flotilla.mq.v1.")


def comment(file: FileDescriptorProto, *path: int) -> str:
    """What stands above and behind a declaration."""
    (found,) = (place for place in file.source_code_info.location if tuple(place.path) == path)
    return " ".join((found.leading_comments + found.trailing_comments).split())
