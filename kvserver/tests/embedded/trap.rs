//! The host's logger, which can panic or block when a node logs a certain message.

use crate::support::PATIENCE;
use parking_lot::Mutex;
use std::fmt::Debug;
use std::sync::{Once, mpsc};
use tokio::sync::oneshot;
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

/// The message of the panic.
pub const PANIC: &str = "the host's logger has failed";

static ARMED: Mutex<Option<Armed>> = Mutex::new(None);

pub enum Action {
    Panic,
    /// Until the sender is dropped.
    Block(mpsc::Receiver<()>),
}

struct Armed {
    message: &'static str,
    thread: &'static str,
    action: Action,
    caught: oneshot::Sender<String>,
}

/// Installs the logger for the whole process. Call it before a node starts.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let lines = tracing_subscriber::fmt::layer()
            .with_test_writer()
            .with_thread_names(true)
            .with_ansi(false);
        tracing_subscriber::registry().with(LevelFilter::INFO).with(lines).with(Trap).init();
    });
}

/// The next node that logs `message`, on a thread whose name begins with `thread`, suffers `action`.
/// Resolves with the address of that node.
pub fn arm(
    message: &'static str,
    thread: &'static str,
    action: Action,
) -> impl Future<Output = String> {
    let (sender, caught) = oneshot::channel();
    *ARMED.lock() = Some(Armed { message, thread, action, caught: sender });
    async move { tokio::time::timeout(PATIENCE, caught).await.expect(message).unwrap() }
}

struct Trap;

/// The field `addr` of a span `node`.
struct Address(String);

fn field_into<'a>(name: &'a str, text: &'a mut String) -> impl FnMut(&Field, &dyn Debug) + 'a {
    move |field, value| {
        if field.name() == name {
            *text = format!("{value:?}");
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Trap {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if attributes.metadata().name() == "node" {
            let mut address = String::new();
            attributes.record(&mut field_into("addr", &mut address));
            context.span(id).unwrap().extensions_mut().insert(Address(address));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut message = String::new();
        event.record(&mut field_into("message", &mut message));
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        let armed =
            ARMED.lock().take_if(|it| it.message == message && thread.starts_with(it.thread));
        let Some(Armed { action, caught, .. }) = armed else { return };
        let mut spans = context.event_scope(event).into_iter().flatten();
        let address = spans.find_map(|span| Some(span.extensions().get::<Address>()?.0.clone()));
        caught.send(address.unwrap_or_default()).unwrap();
        match action {
            Action::Panic => panic!("{PANIC}"),
            Action::Block(release) => _ = release.recv_timeout(3 * PATIENCE),
        }
    }
}
