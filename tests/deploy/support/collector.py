"""A receiver of OTLP over gRPC: `python -m support.collector PORT` prints each span as a line of JSON."""

import json
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from importlib import import_module
from typing import Any


@dataclass(frozen=True)
class Span:
    trace: str
    id: str
    parent: str
    name: str
    start: int
    end: int
    attributes: dict[str, str]
    resource: dict[str, str]


def read_spans(output: str) -> list[Span]:
    """Returns the spans in the output of a receiver. The last line may be incomplete."""
    return [Span(**json.loads(line)) for line in output.split("\n")[:-1] if line.startswith("{")]


def _texts(attributes: Iterable[Any]) -> dict[str, str]:
    return {attribute.key: attribute.value.string_value for attribute in attributes}


def _serve(port: str) -> None:
    # These packages have no complete type information.
    grpc = import_module("grpc")
    messages = import_module("opentelemetry.proto.collector.trace.v1.trace_service_pb2")
    service = import_module("opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc")

    class Receiver:
        def Export(self, request: Any, _context: Any) -> Any:
            for source in request.resource_spans:
                resource = _texts(source.resource.attributes)
                for span in (span for scope in source.scope_spans for span in scope.spans):
                    ids = (span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex())
                    times = (span.start_time_unix_nano, span.end_time_unix_nano)
                    line = json.dumps(asdict(Span(*ids, span.name, *times, _texts(span.attributes), resource)))
                    sys.stdout.write(f"{line}\n")
            sys.stdout.flush()
            return messages.ExportTraceServiceResponse()

    server = grpc.server(ThreadPoolExecutor(1))
    service.add_TraceServiceServicer_to_server(Receiver(), server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    sys.stderr.write("listening\n")
    server.wait_for_termination()


if __name__ == "__main__":
    _serve(sys.argv[1])
