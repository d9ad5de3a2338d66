"""A trace collector for scenarios. Accepts OTLP over gRPC on the given port, and prints each span as JSON."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc  # type: ignore[import-untyped]
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest, ExportTraceServiceResponse


class Collector(service.TraceServiceServicer):
    def Export(self, request: ExportTraceServiceRequest, context: object) -> ExportTraceServiceResponse:
        for sent in request.resource_spans:
            for span in (span for scope in sent.scope_spans for span in scope.spans):
                ids = {"trace": span.trace_id.hex(), "id": span.span_id.hex(), "parent": span.parent_span_id.hex()}
                facts = {fact.key: fact.value.string_value for fact in [*sent.resource.attributes, *span.attributes]}
                print(json.dumps({"name": span.name, "error": span.status.message, **ids, **facts}), flush=True)
        return ExportTraceServiceResponse()


server = grpc.server(ThreadPoolExecutor(1))
service.add_TraceServiceServicer_to_server(Collector(), server)  # type: ignore[no-untyped-call]
server.add_insecure_port(f"0.0.0.0:{sys.argv[1]}")
server.start()
server.wait_for_termination()
