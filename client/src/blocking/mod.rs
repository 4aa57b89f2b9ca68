//! The client for programs without async. Every type and method is that of the same name in the rest
//! of this crate, and blocks its thread; those that wait for news take a time limit here.
//!
//! ```no_run
//! let client = flotilla_client::blocking::Client::connect(&["127.0.0.1:7100"])?;
//! let guard = client.lock("report").acquire()?;
//! println!("report number {}", client.add("reports", 1)?);
//! guard.release()?;
//! # Ok::<(), flotilla_client::KvError>(())
//! ```
//!
//! A thread of the client's own serves its connections and keeps its sessions alive. It ends with the
//! last handle; a session or lock that was not ended by then expires.

/// Declares the blocking form of a type. Its methods `wait` for a future, `pass` a call on, `set`
/// something in a builder, or `make` another such type.
macro_rules! blocking {
    ($(#[$attribute:meta])* $name:ident($inner:ty) {
        $($how:ident $method:ident($($arg:ident: $type:ty),*) -> $result:ty;)*
    }) => {
        #[doc = concat!("The blocking form of [`", stringify!($inner), "`].")]
        $(#[$attribute])*
        pub struct $name(pub(super) $inner, pub(super) Executor);

        impl Wrap<$inner> for $name {
            fn wrap(inner: $inner, executor: &Executor) -> Self {
                $name(inner, executor.clone())
            }
        }

        impl $name {$(
            method! {
                $how
                #[doc = concat!("See [`", stringify!($inner), "::", stringify!($method), "`].")]
                $method($($arg: $type),*) -> $result
            }
        )*}
    };
}

macro_rules! method {
    (wait #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            self.1.wait(self.0.$name($($arg),*))
        }
    };
    (wait_mut #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(&mut self, $($arg: $type),*) -> $result {
            self.1.wait(self.0.$name($($arg),*))
        }
    };
    (wait_make #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            Wrap::wrap(self.1.wait(self.0.$name($($arg),*)), &self.1)
        }
    };
    (make #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            Wrap::wrap(self.0.$name($($arg),*), &self.1)
        }
    };
    (pass #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            self.0.$name($($arg),*)
        }
    };
    (set #[$doc:meta] $name:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        #[$doc]
        pub fn $name(self, $($arg: $type),*) -> $result {
            Self(self.0.$name($($arg),*), self.1)
        }
    };
}

mod client;
mod handles;

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

pub use client::Client;
pub use handles::{
    Barrier, Cache, CacheListener, ConnectionListener, Election, Lock, LockGuard, Queue, Scanner,
    Session, Snapshot, Taken, Watcher,
};

/// The client's thread.
#[derive(Clone)]
struct Executor {
    runtime: Handle,
    _stop: Arc<oneshot::Sender<()>>,
}

impl Executor {
    fn start() -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let executor = Executor { runtime: runtime.handle().clone(), _stop: Arc::new(stop) };
        let thread = std::thread::Builder::new().name("flotilla-client".to_owned());
        thread.spawn(move || runtime.block_on(stopped)).map(|_| executor)
    }

    /// The `block_on` of tokio and of futures each panic within their own kind.
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let _entered = self.runtime.enter();
        let (wake, woken) = mpsc::sync_channel(1);
        let waker = Waker::from(Arc::new(Alarm(wake)));
        let mut future = pin!(tokio::task::unconstrained(future));
        loop {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return output,
                Poll::Pending => _ = woken.recv(),
            }
        }
    }

    fn wait_for<T>(&self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        self.wait(async { tokio::time::timeout(time, future).await.ok() })
    }
}

struct Alarm(mpsc::SyncSender<()>);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        let _ = self.0.try_send(());
    }
}

/// Makes the blocking form of a handle, or of a result with one.
trait Wrap<T> {
    fn wrap(inner: T, executor: &Executor) -> Self;
}

impl<T, W: Wrap<T>> Wrap<Option<T>> for Option<W> {
    fn wrap(inner: Option<T>, executor: &Executor) -> Self {
        inner.map(|inner| W::wrap(inner, executor))
    }
}

impl<T, W: Wrap<T>, E> Wrap<Result<T, E>> for Result<W, E> {
    fn wrap(inner: Result<T, E>, executor: &Executor) -> Self {
        inner.map(|inner| W::wrap(inner, executor))
    }
}
