//! A TCP proxy in front of a standby, which counts the bytes and can hold them back.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

use blixard_testkit::address::free_address;

#[derive(Default)]
pub struct Traffic {
    /// The bytes that have passed in either direction.
    pub bytes: u64,
    /// Nothing passes once `bytes` has reached this.
    limit: Option<u64>,
    pub refuses_connections: bool,
    connections: BTreeMap<usize, [Arc<TcpStream>; 2]>,
}

impl Traffic {
    pub fn is_held(&self) -> bool {
        self.limit.is_some_and(|limit| self.bytes >= limit)
    }

    pub fn is_connected(&self) -> bool {
        !self.connections.is_empty()
    }

    fn close(&mut self, number: usize) {
        self.connections.remove(&number).iter().flatten().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
    }
}

#[derive(Clone)]
pub struct Network {
    pub address: SocketAddr,
    shared: Arc<(Mutex<Traffic>, Condvar)>,
}

impl Network {
    pub fn to(target: SocketAddr) -> Self {
        let network = Self { address: free_address(), shared: Arc::default() };
        let listener = TcpListener::bind(network.address).unwrap();
        let own = network.clone();
        thread::spawn(move || {
            for (number, client) in listener.incoming().flatten().enumerate() {
                let mut traffic = own.traffic();
                let server = (!traffic.refuses_connections).then(|| TcpStream::connect(target));
                let Some(Ok(server)) = server else { continue };
                let [client, server] = [client, server].map(Arc::new);
                traffic.connections.insert(number, [client.clone(), server.clone()]);
                for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                    let own = own.clone();
                    thread::spawn(move || own.forward(number, &from, &to));
                }
            }
        });
        network
    }

    fn forward(&self, number: usize, mut from: &TcpStream, mut to: &TcpStream) {
        _ = to.set_nodelay(true);
        let mut buffer = vec![0; 64 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            let waits = |traffic: &mut Traffic| traffic.is_held() && traffic.connections.contains_key(&number);
            self.shared.1.wait_while(self.traffic(), waits).unwrap().bytes += bytes as u64;
            if to.write_all(&buffer[..bytes]).is_err() {
                break;
            }
        }
        self.traffic().close(number);
        self.shared.1.notify_all();
    }

    pub fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.shared.0.lock().unwrap()
    }

    /// Lets about this many more bytes pass.
    pub fn hold_after(&self, bytes: u64) {
        let mut traffic = self.traffic();
        traffic.limit = Some(traffic.bytes + bytes);
    }

    pub fn release(&self) {
        self.traffic().limit = None;
        self.shared.1.notify_all();
    }

    /// Ends all connections. What they held back is lost.
    pub fn cut(&self) {
        let mut traffic = self.traffic();
        while let Some(number) = traffic.connections.keys().next().copied() {
            traffic.close(number);
        }
        self.shared.1.notify_all();
    }
}
