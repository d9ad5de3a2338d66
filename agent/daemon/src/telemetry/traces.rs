//! OpenTelemetry tracing. Nothing is recorded, and no exporter thread runs, until [`start`] is called.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;

use blixard_model::command::TraceParent;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanContext, SpanId, Status, TraceContextExt as _, TraceFlags, TraceId, TraceState, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkError;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;

/// The W3C Trace Context header that identifies the caller's span.
pub const HEADER: &str = "traceparent";
/// Timeout for exporting spans. It also bounds how long the collector can delay process exit.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1);

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error("cannot send traces to {endpoint}")]
    Start { endpoint: String, source: ExporterBuildError },
    #[error("cannot flush the last spans to the collector\nhint: check that the collector listens for OTLP over gRPC")]
    Flush(#[source] OTelSdkError),
}

/// Starts exporting spans to a collector with OTLP over gRPC. Must be called within a tokio runtime.
///
/// # Errors
/// Fails if the exporter cannot be built. An unreachable collector is not an error; spans are dropped.
pub fn start(endpoint: &str, service: &'static str, host: &str) -> Result<(), TraceError> {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).with_timeout(EXPORT_TIMEOUT).build();
    let exporter = exporter.map_err(|source| TraceError::Start { endpoint: endpoint.to_owned(), source })?;
    let resource =
        Resource::builder().with_service_name(service).with_attribute(KeyValue::new("host.name", host.to_owned()));
    PROVIDER.get_or_init(|| {
        SdkTracerProvider::builder().with_resource(resource.build()).with_batch_exporter(exporter).build()
    });
    Ok(())
}

/// Exports all buffered spans.
///
/// # Errors
/// Fails if the collector does not accept them.
pub async fn flush() -> Result<(), TraceError> {
    let Some(provider) = PROVIDER.get() else { return Ok(()) };
    // The collector connection runs on this runtime, so the flush must not block it.
    let flushed = tokio::task::spawn_blocking(|| provider.force_flush()).await;
    flushed.expect("flushing spans does not panic").map_err(TraceError::Flush)
}

/// A span, which ends when it is dropped.
pub struct Span(opentelemetry_sdk::trace::Span);

impl Span {
    /// Starts a span, or a new trace if there is no parent. Returns `None` if tracing is disabled.
    pub fn begin(name: impl std::fmt::Display, parent: Option<TraceParent>) -> Option<Self> {
        let tracer = PROVIDER.get()?.tracer("blixard");
        Some(Self(tracer.start_with_context(name.to_string(), &parent.map_or_default(context))))
    }

    #[must_use]
    pub fn with(mut self, key: &'static str, value: &str) -> Self {
        self.0.set_attribute(KeyValue::new(key, value.to_owned()));
        self
    }

    pub fn fail(mut self, why: &str) {
        self.0.set_status(Status::error(why.to_owned()));
    }

    /// Returns this span as a parent for other spans, or `None` if it is not sampled.
    pub fn as_parent(&self) -> Option<TraceParent> {
        parent(self.0.span_context())
    }
}

/// Parses a [`HEADER`] value. Returns `None` unless it is valid and sampled.
pub fn read_header(value: &str) -> Option<TraceParent> {
    let headers = HashMap::from([(HEADER.to_owned(), value.to_owned())]);
    parent(TraceContextPropagator::new().extract(&headers).span().span_context())
}

/// Formats `parent` as a [`HEADER`] value.
pub fn header(parent: TraceParent) -> String {
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&context(parent), &mut headers);
    headers.remove(HEADER).unwrap_or_default()
}

fn context(TraceParent { trace, span }: TraceParent) -> Context {
    let trace = TraceId::from_bytes(trace);
    let span = SpanId::from_bytes(span);
    Context::new().with_remote_span_context(SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::NONE))
}

fn parent(span: &SpanContext) -> Option<TraceParent> {
    let parent = TraceParent { trace: span.trace_id().to_bytes(), span: span.span_id().to_bytes() };
    (span.is_valid() && span.is_sampled()).then_some(parent)
}
