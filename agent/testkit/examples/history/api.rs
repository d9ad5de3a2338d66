//! A client that uses an agent's API socket, as the CLI does.

use std::path::{Path, PathBuf};

use blixard_history::{Answer, Ask, Cell, Change, Presence, Value};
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
    pub async fn send(&mut self, ask: &Ask) -> Option<Answer> {
        // Take the connection, so that cancelling this call also closes it.
        let mut connection = self.connection.take()?;
        let answer = match ask {
            Ask::Change { register, change } => change_vm(&mut connection, register, *change).await,
            Ask::Read { registers } => match &registers[..] {
                // Single-register reads, which are half of all reads, use `Explain`.
                [register] => explain(&mut connection, register).await,
                _ => read(&mut connection, registers).await,
            },
        };
        match answer {
            Ok(answer) => {
                self.connection = Some(connection);
                Some(answer)
            }
            Err(status) => outcome(ask, &status),
        }
    }
}

async fn change_vm(
    client: &mut blixard_testkit::client::Client,
    register: &str,
    change: Change,
) -> Result<Answer, Status> {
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
    Ok(Answer::Done { index })
}

async fn read(client: &mut blixard_testkit::client::Client, registers: &[String]) -> Result<Answer, Status> {
    let status = client.status(proto::StatusRequest::default()).await?.into_inner();
    let cluster = status.cluster.unwrap_or_default();
    if !cluster.confirmed {
        return Err(Status::deadline_exceeded("the read was not confirmed by a quorum"));
    }
    let cell = |register: &String| cell(status.instances.iter().find(|instance| instance.vm == *register));
    Ok(Answer::Cells { index: Some(cluster.applied), cells: registers.iter().map(cell).collect() })
}

async fn explain(client: &mut blixard_testkit::client::Client, register: &str) -> Result<Answer, Status> {
    let request = proto::ExplainRequest { vm: register.to_owned(), ..proto::ExplainRequest::default() };
    let explained = match client.explain(request).await {
        Ok(reply) => reply.into_inner().instances,
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        Err(status) => return Err(status),
    };
    let instance = explained.first().and_then(|explained| explained.instance.as_ref());
    Ok(Answer::Cells { index: None, cells: vec![cell(instance)] })
}

/// Converts an instance to a register value. An instance that is being removed counts as absent.
fn cell(instance: Option<&proto::Instance>) -> Cell {
    let instance = instance.filter(|instance| !instance.owner.is_empty())?;
    Some(Value { content: instance.disk_mib, running: instance.state() != Some(InstanceState::Stopped) })
}

/// Classifies a failed change by the API's status code and message. Returns `None` if the outcome is unknown.
fn outcome(ask: &Ask, status: &Status) -> Option<Answer> {
    let Ask::Change { change, .. } = ask else { return None };
    let by_the_agent = std::error::Error::source(status).is_none();
    match status.code() {
        Code::FailedPrecondition if vm::is_refused_by_value(*change, status) => Some(Answer::Refused { index: None }),
        Code::FailedPrecondition | Code::ResourceExhausted if by_the_agent => Some(Answer::Nothing),
        Code::Unavailable if by_the_agent && vm::says_nothing_was_changed(status.message()) => Some(Answer::Nothing),
        _ => None,
    }
}
