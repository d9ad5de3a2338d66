//! The D-Bus connection to systemd: method calls, job results and change notifications.
//!
//! One task owns the connection and reads signals immediately, so slow callers do not delay them. If the connection is
//! lost, the task reconnects and resubscribes, and callers waiting for a job get [`BusError::JobResultUnknown`].

use std::num::NonZeroUsize;
use std::time::Duration;

use blixard_model::unit::MAX_STOP_TIMEOUT_SECONDS;
use futures_util::StreamExt;
use futures_util::stream::{Select, select};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, broadcast, watch};
use tokio::task::AbortHandle;
use zbus::connection::Builder;
use zbus::match_rule::Builder as MatchRuleBuilder;
use zbus::message::Type;
use zbus::{Connection, DynamicType, MatchRule, Message, MessageStream, OwnedObjectPath};

use super::UNIT_INTERFACE;

const SYSTEMD: &str = "org.freedesktop.systemd1";
const PATH: &str = "/org/freedesktop/systemd1";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";
const UNITS: &str = "/org/freedesktop/systemd1/unit";

/// Maximum number of calls in flight. The bus itself rejects more than 128 per connection.
const MAX_CALLS: usize = 16;
/// Capacity of the signal queue.
const MAX_SIGNALS: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// Maximum number of job events by which a waiter may lag.
const MAX_JOB_EVENTS: usize = 4096;
/// Timeout for a call to systemd. Reloading 2,000 units takes a second.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a job. It exceeds the longest stop timeout plus the kill that follows.
const JOB_TIMEOUT: Duration = Duration::from_secs(MAX_STOP_TIMEOUT_SECONDS as u64 + 600);
/// Interval between attempts to reconnect to the bus.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// An error from a call to systemd.
#[derive(Debug, thiserror::Error)]
pub enum BusError {
    #[error("cannot connect to systemd on the system bus; hint: check that dbus is running")]
    Connect(#[source] Box<zbus::Error>),
    #[error("cannot reach systemd: the system bus connection was lost; the agent reconnects automatically")]
    Disconnected,
    #[error("systemd call {method} failed")]
    Call { method: &'static str, source: Box<zbus::Error> },
    #[error(
        "cannot get the result of a systemd job: the bus disconnected, or the job timed out after {} s",
        JOB_TIMEOUT.as_secs()
    )]
    JobResultUnknown,
}

impl BusError {
    /// Returns whether systemd replied that the unit is not loaded.
    pub fn is_no_such_unit(&self) -> bool {
        let Self::Call { source, .. } = self else { return false };
        match &**source {
            zbus::Error::MethodError(name, ..) => name.as_str() == "org.freedesktop.systemd1.NoSuchUnit",
            zbus::Error::FDO(error) => matches!(**error, zbus::fdo::Error::UnknownObject(_)),
            _ => false,
        }
    }

    /// Returns whether systemd replied that the unit has no process to signal.
    pub fn is_no_such_process(&self) -> bool {
        let Self::Call { source, .. } = self else { return false };
        let zbus::Error::MethodError(name, ..) = &**source else { return false };
        name.as_str() == "org.freedesktop.systemd1.NoSuchProcess"
    }
}

/// An event for callers that are waiting for a job.
#[derive(Clone, Debug)]
enum JobEvent {
    Finished { job: OwnedObjectPath, result: String },
    ConnectionLost,
}

/// A connection to the system bus that reconnects automatically until it is dropped.
#[derive(Debug)]
pub struct Bus {
    connection: watch::Receiver<Option<Connection>>,
    changes: watch::Receiver<u64>,
    touched: watch::Sender<u64>,
    jobs: broadcast::Sender<JobEvent>,
    calls: Semaphore,
    task: AbortHandle,
}

impl Drop for Bus {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Bus {
    /// Connects and subscribes to signals. Only units that match `unit_prefixes` cause change notifications.
    ///
    /// # Errors
    /// [`BusError::Connect`] when the first attempt fails.
    pub async fn connect(unit_prefixes: &'static [&'static str]) -> Result<Self, BusError> {
        let (first, signals) = open().await.map_err(|error| BusError::Connect(Box::new(error)))?;
        let (connection_tx, connection) = watch::channel(Some(first.clone()));
        let (changes_tx, changes) = watch::channel(0);
        let (jobs, _) = broadcast::channel(MAX_JOB_EVENTS);
        let touched = changes_tx.clone();
        let task = ConnectionTask { connection: connection_tx, changes: changes_tx, jobs: jobs.clone(), unit_prefixes };
        let task = tokio::spawn(task.run(first, signals)).abort_handle();
        Ok(Self { connection, changes, touched, jobs, calls: Semaphore::new(MAX_CALLS), task })
    }

    /// Returns a counter that increases whenever a unit may have changed, and after each reconnect.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }

    /// Records a change that systemd does not signal.
    pub fn touch(&self) {
        self.touched.send_modify(|count| *count += 1);
    }

    /// Calls one method of systemd's manager.
    ///
    /// # Errors
    /// [`BusError::Disconnected`], [`BusError::Call`].
    pub async fn manager<B, R>(&self, method: &'static str, body: &B) -> Result<R, BusError>
    where
        B: Serialize + DynamicType + Sync,
        R: DeserializeOwned + zbus::Type,
    {
        self.call(PATH, MANAGER, method, body).await
    }

    /// Returns one property of a unit as a variant.
    ///
    /// # Errors
    /// [`BusError::Disconnected`], [`BusError::Call`].
    pub async fn property(
        &self,
        unit: &OwnedObjectPath,
        interface: &'static str,
        property: &'static str,
    ) -> Result<zbus::OwnedVariant, BusError> {
        self.call(unit.as_str(), PROPERTIES, "Get", &(interface, property)).await
    }

    /// Returns one property of systemd's manager as a variant.
    ///
    /// # Errors
    /// [`BusError::Disconnected`], [`BusError::Call`].
    pub async fn manager_property(&self, property: &'static str) -> Result<zbus::OwnedVariant, BusError> {
        self.call(PATH, PROPERTIES, "Get", &(MANAGER, property)).await
    }

    /// Calls a manager method that queues a job, and waits for the job's result.
    ///
    /// # Errors
    /// See [`Bus::begin_job`] and [`SystemdJob::wait`].
    pub async fn job<B: Serialize + DynamicType + Sync>(
        &self,
        method: &'static str,
        body: &B,
    ) -> Result<String, BusError> {
        self.begin_job(method, body).await?.wait().await
    }

    /// Calls a manager method that queues a job, and returns the job.
    ///
    /// # Errors
    /// [`BusError::Disconnected`], [`BusError::Call`].
    pub async fn begin_job<B: Serialize + DynamicType + Sync>(
        &self,
        method: &'static str,
        body: &B,
    ) -> Result<SystemdJob, BusError> {
        // Subscribe before the call, because the job may finish before the reply is read.
        let events = self.jobs.subscribe();
        Ok(SystemdJob { path: self.manager(method, body).await?, events })
    }

    /// Keeps an idle unit loaded until the returned guard is dropped.
    ///
    /// # Errors
    /// [`BusError::Disconnected`], [`BusError::Call`].
    pub async fn ref_unit(&self, unit: &str) -> Result<UnitRef, BusError> {
        // Create the guard first, because the caller may cancel this future.
        let used = UnitRef { connection: self.connection.borrow().clone(), unit: unit.to_owned() };
        self.manager::<_, ()>("RefUnit", &(unit,)).await?;
        Ok(used)
    }

    async fn call<B, R>(
        &self,
        path: &str,
        interface: &'static str,
        method: &'static str,
        body: &B,
    ) -> Result<R, BusError>
    where
        B: Serialize + DynamicType + Sync,
        R: DeserializeOwned + zbus::Type,
    {
        let connection = self.connection.borrow().clone().ok_or(BusError::Disconnected)?;
        let _permit = self.calls.acquire().await.expect("the semaphore is never closed");
        let reply = connection.call_method(Some(SYSTEMD), path, Some(interface), method, body).await;
        reply
            .and_then(|reply| reply.body().deserialize())
            .map_err(|source| BusError::Call { method, source: Box::new(source) })
    }
}

/// A reference that keeps a unit loaded until it is dropped or the connection closes.
#[derive(Debug)]
pub struct UnitRef {
    connection: Option<Connection>,
    unit: String,
}

impl Drop for UnitRef {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let unit = std::mem::take(&mut self.unit);
        runtime.spawn(async move {
            if let Err(error) =
                connection.call_method(Some(SYSTEMD), PATH, Some(MANAGER), "UnrefUnit", &(&*unit,)).await
            {
                tracing::debug!(%error, unit, "cannot release unit; it may stay loaded");
            }
        });
    }
}

/// A systemd job.
#[derive(Debug)]
pub struct SystemdJob {
    path: OwnedObjectPath,
    events: broadcast::Receiver<JobEvent>,
}

impl SystemdJob {
    /// Waits for the job's result, such as `done`, `failed` or `canceled`.
    ///
    /// # Errors
    /// [`BusError::JobResultUnknown`] if the job may still be running.
    pub async fn wait(self) -> Result<String, BusError> {
        tokio::time::timeout(JOB_TIMEOUT, self.wait_indefinitely()).await.unwrap_or(Err(BusError::JobResultUnknown))
    }

    /// Like [`Self::wait`], for a job whose duration depends on the size of a volume.
    ///
    /// # Errors
    /// [`BusError::JobResultUnknown`] if the bus has disconnected.
    pub async fn wait_indefinitely(mut self) -> Result<String, BusError> {
        loop {
            match self.events.recv().await {
                Ok(JobEvent::Finished { job, result }) if job == self.path => return Ok(result),
                Ok(JobEvent::Finished { .. }) => {}
                Ok(JobEvent::ConnectionLost) | Err(_) => return Err(BusError::JobResultUnknown),
            }
        }
    }
}

type Signals = Select<MessageStream, MessageStream>;

/// Opens a connection, and subscribes to signals before any other call.
async fn open() -> zbus::Result<(Connection, Signals)> {
    let connection = Builder::system().method_timeout(CALL_TIMEOUT).build().await?;
    let manager = signals().path(PATH).interface(MANAGER).build()?;
    let manager = MessageStream::for_match_rule(manager, &connection, Some(MAX_SIGNALS)).await?;
    let properties = MessageStream::for_match_rule(unit_changes()?, &connection, Some(MAX_SIGNALS)).await?;
    connection.call_method(Some(SYSTEMD), PATH, Some(MANAGER), "Subscribe", &()).await?;
    Ok((connection, select(manager, properties)))
}

fn signals() -> MatchRuleBuilder<'static> {
    MatchRule::builder().msg_type(Type::Signal).sender(SYSTEMD)
}

/// Matches one signal per unit change. systemd signals the unit type's interface, and then always the unit interface.
fn unit_changes() -> zbus::Result<MatchRule<'static>> {
    let changes = signals().path_namespace(UNITS).interface(PROPERTIES).member("PropertiesChanged");
    changes.arg(0, UNIT_INTERFACE).build()
}

/// The task that owns the connection.
struct ConnectionTask {
    connection: watch::Sender<Option<Connection>>,
    changes: watch::Sender<u64>,
    jobs: broadcast::Sender<JobEvent>,
    unit_prefixes: &'static [&'static str],
}

impl ConnectionTask {
    async fn run(self, connection: Connection, mut signals: Signals) {
        self.drain(&connection, &mut signals).await;
        loop {
            self.connection.send_replace(None);
            // There may be no waiters.
            let _ = self.jobs.send(JobEvent::ConnectionLost);
            match open().await {
                Ok((connection, mut signals)) => {
                    tracing::info!("reconnected to the system bus");
                    self.connection.send_replace(Some(connection.clone()));
                    self.changes.send_modify(|count| *count += 1);
                    self.drain(&connection, &mut signals).await;
                }
                Err(error) => tracing::warn!(%error, "cannot reconnect to the system bus"),
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Reads signals until the connection closes. A match rule's stream may outlive the connection, so watch both.
    async fn drain(&self, connection: &Connection, signals: &mut Signals) {
        loop {
            tokio::select! {
                signal = signals.next() => match signal {
                    Some(Ok(signal)) => self.handle_signal(&signal),
                    Some(Err(error)) => tracing::debug!(%error, "cannot decode D-Bus signal"),
                    None => return,
                },
                () = connection.closed() => return,
            }
        }
    }

    fn handle_signal(&self, signal: &Message) {
        let header = signal.header();
        let unit = match header.member().map(zbus::names::MemberName::as_str) {
            Some("JobRemoved") => {
                let Ok((_, job, unit, result)) = signal.body().deserialize::<(u32, OwnedObjectPath, String, String)>()
                else {
                    return;
                };
                let _ = self.jobs.send(JobEvent::Finished { job, result });
                unit
            }
            Some("UnitNew" | "UnitRemoved") => match signal.body().deserialize::<(String, OwnedObjectPath)>() {
                Ok((unit, _)) => unit,
                Err(_) => return,
            },
            Some("PropertiesChanged") => {
                let path = header.path().map_or("", |path| path.as_str());
                unescape(path.rsplit('/').next().unwrap_or_default())
            }
            _ => return,
        };
        if self.unit_prefixes.iter().any(|prefix| unit.starts_with(prefix)) {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}

/// Decodes a unit name from the last element of its object path. For example, `_40` is `@`.
fn unescape(element: &str) -> String {
    let mut parts = element.split('_');
    let mut name = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2).unwrap_or((part, ""));
        name.extend(u8::from_str_radix(code, 16).map(char::from));
        name.push_str(rest);
    }
    name
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use zbus::Variant;

    use super::*;

    #[test]
    fn a_units_name_is_read_from_its_objects_path() {
        assert_eq!(unescape("blixard_2dvm_40web_2d0_2eservice"), "blixard-vm@web-0.service");
        assert_eq!(unescape("dbus_2eservice"), "dbus.service");
        assert_eq!(unescape("_"), "");
    }

    #[test]
    fn a_unit_change_matches_one_signal() {
        let is_matched = |interface| {
            let signal = Message::signal(format!("{UNITS}/web"), PROPERTIES, "PropertiesChanged");
            let signal = signal.build(&(interface, HashMap::<&str, Variant<'_>>::new(), [""; 0])).unwrap();
            unit_changes().unwrap().matches(&signal).unwrap()
        };
        assert!(!is_matched("org.freedesktop.systemd1.Service") && is_matched(UNIT_INTERFACE));
    }
}
