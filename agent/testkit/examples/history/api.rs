//! A client that uses an agent's API socket, as the CLI does.

use std::path::{Path, PathBuf};

use blixard_history::{Cell, Change, Presence, Request, Response, Value};
use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_testkit::client;
use tonic::{Code, Status};

use crate::vm;

/// Reconnects after each failure.
pub struct Client {
    socket: PathBuf,
    connection: Option<blixard_testkit::client::Client>,
}

impl Client {
    pub fn of(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), connection: None }
    }

    /// Connects if necessary and returns whether that succeeded. A request that cannot be sent is not recorded.
    pub async fn is_connected(&mut self) -> bool {
        if self.connection.is_none() {
            self.connection = client::connect(&self.socket).await.ok();
        }
        self.connection.is_some()
    }

    /// Sends a request and returns the response, or `None` if the outcome is unknown.
    pub async fn send(&mut self, request: &Request) -> Option<Response> {
        // Take the connection, so that cancelling this call also closes it.
        let mut connection = self.connection.take()?;
        let response = match request {
            Request::Change { register, change } => change_vm(&mut connection, register, *change).await,
            Request::Read { registers } => match &registers[..] {
                // Single-register reads, which are half of all reads, use `Explain`.
                [register] => explain(&mut connection, register).await,
                _ => read(&mut connection, registers).await,
            },
        };
        match response {
            Ok(response) => {
                self.connection = Some(connection);
                Some(response)
            }
            Err(status) => outcome(request, &status),
        }
    }
}

async fn change_vm(
    client: &mut blixard_testkit::client::Client,
    register: &str,
    change: Change,
) -> Result<Response, Status> {
    let name = register.to_owned();
    let index = match change {
        Change::Put { value, must } => {
            let json = serde_json::to_vec(&vm::spec(register, value.content)).expect("a VM has only text and numbers");
            let must = match must {
                None => proto::Presence::Any,
                Some(Presence::Absent) => proto::Presence::Absent,
                Some(Presence::Present) => proto::Presence::Present,
            };
            let request = proto::PutVmRequest { name, json, running: value.running, must: must.into() };
            client.put_vm(request).await?.into_inner().index
        }
        Change::SetRunning { running } => {
            client.set_vm_running(proto::SetVmRunningRequest { name, running }).await?.into_inner().index
        }
        Change::Remove => client.remove_vm(proto::RemoveVmRequest { name }).await?.into_inner().index,
    };
    Ok(Response::Done { index })
}

async fn read(client: &mut blixard_testkit::client::Client, registers: &[String]) -> Result<Response, Status> {
    let status = client.status(proto::StatusRequest::default()).await?.into_inner();
    let cluster = status.cluster.unwrap_or_default();
    if !cluster.confirmed {
        return Err(Status::deadline_exceeded("the read was not confirmed by a quorum"));
    }
    let cell = |register: &String| cell(status.instances.iter().find(|instance| instance.vm == *register));
    Ok(Response::Cells { index: Some(cluster.applied), cells: registers.iter().map(cell).collect() })
}

async fn explain(client: &mut blixard_testkit::client::Client, register: &str) -> Result<Response, Status> {
    let request = proto::ExplainRequest { vm: register.to_owned(), ..proto::ExplainRequest::default() };
    let explained = match client.explain(request).await {
        Ok(reply) => reply.into_inner().instances,
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        Err(status) => return Err(status),
    };
    let instance = explained.first().and_then(|explained| explained.instance.as_ref());
    Ok(Response::Cells { index: None, cells: vec![cell(instance)] })
}

/// Converts an instance to a register value. An instance that is being removed counts as absent.
fn cell(instance: Option<&proto::Instance>) -> Cell {
    let instance = instance.filter(|instance| !instance.owner.is_empty())?;
    Some(Value { content: instance.disk_mib, running: instance.state() != Some(InstanceState::Stopped) })
}

/// Classifies a failed change by the API's status code and message. Returns `None` if the outcome is unknown.
fn outcome(request: &Request, status: &Status) -> Option<Response> {
    let Request::Change { change, .. } = request else { return None };
    let by_the_agent = std::error::Error::source(status).is_none();
    match status.code() {
        Code::FailedPrecondition if vm::is_refused_by_value(*change, status) => Some(Response::Refused { index: None }),
        Code::FailedPrecondition | Code::ResourceExhausted if by_the_agent => Some(Response::Nothing),
        Code::Unavailable if by_the_agent && vm::guarantees_no_change(status.message()) => Some(Response::Nothing),
        _ => None,
    }
}
