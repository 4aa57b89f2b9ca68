//! Task queues from the shards to a worker. While the worker is idle, a shard runs small tasks
//! itself.
//!
//! Handing a task to another thread costs more than a small write. When there is little to do, the
//! shard writes its log itself. With more than a few callers the log thread writes, so that the shard
//! serves the others meanwhile, and batches grow. The order is kept: a shard runs tasks itself only
//! when none are queued and nobody else uses the worker.

use super::threads::Shell;
use crate::config::Config;
use crate::error::Fatal;
use crossbeam::channel::{Receiver, Sender, unbounded};
use flotilla_base::scope::watched_call;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A worker merges queued lists of tasks as long as it has fewer bytes of entries than this.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Carries out tasks, including what follows from them.
pub(crate) trait TaskRunner: Send {
    /// One task.
    type Task: Send;

    /// How many bytes the task counts for in limits.
    fn bytes(task: &Self::Task) -> usize;

    /// Whether small `tasks` show that the shard has better things to do than to wait for them.
    fn shows_load(_tasks: &[Self::Task]) -> bool {
        false
    }

    /// Whether even a small task could block for long at present.
    fn may_wait(&self, shell: &Shell) -> bool;

    /// Carries out `tasks` in order. Blocks on the disk.
    fn run_tasks(&mut self, tasks: Vec<Self::Task>, shell: &Shell) -> Result<(), Fatal>;
}

/// The shards' end of a task queue.
pub(crate) struct TaskSender<W: TaskRunner> {
    worker: Arc<Mutex<W>>,
    queue: Sender<Vec<W::Task>>,
    /// Lists of tasks that are queued or being worked on.
    waiting: Arc<AtomicUsize>,
    inline_bytes_max: usize,
}

impl<W: TaskRunner> Clone for TaskSender<W> {
    fn clone(&self) -> Self {
        TaskSender {
            worker: Arc::clone(&self.worker),
            queue: self.queue.clone(),
            waiting: Arc::clone(&self.waiting),
            inline_bytes_max: self.inline_bytes_max,
        }
    }
}

/// The worker thread's end of a task queue.
pub(crate) struct TaskReceiver<W: TaskRunner> {
    worker: Arc<Mutex<W>>,
    queue: Receiver<Vec<W::Task>>,
    waiting: Arc<AtomicUsize>,
}

/// Creates a queue to `worker`. Shards run up to `inline_bytes_max` themselves.
pub(crate) fn task_queue<W: TaskRunner>(
    worker: W,
    inline_bytes_max: usize,
) -> (TaskSender<W>, TaskReceiver<W>) {
    let (sender, receiver) = unbounded();
    let worker = Arc::new(Mutex::new(worker));
    let waiting = Arc::new(AtomicUsize::new(0));
    let end = TaskReceiver {
        worker: Arc::clone(&worker),
        queue: receiver,
        waiting: Arc::clone(&waiting),
    };
    (TaskSender { worker, queue: sender, waiting, inline_bytes_max }, end)
}

impl<W: TaskRunner> TaskSender<W> {
    /// The number of lists of tasks that are queued or being worked on.
    pub(crate) fn waiting(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.waiting)
    }

    /// Has `tasks` carried out, by the calling shard or by the worker's thread.
    pub(crate) fn submit(&self, tasks: Vec<W::Task>, shell: &Shell) -> Result<(), Fatal> {
        if tasks.is_empty() {
            return Ok(());
        }
        if self.inline_bytes_max == Config::ALWAYS_INLINE {
            return watched_call(|| self.worker.lock().run_tasks(tasks, shell))();
        }
        let small = tasks.iter().map(W::bytes).sum::<usize>() < self.inline_bytes_max;
        if small
            && !W::shows_load(&tasks)
            && self.waiting.load(Ordering::Acquire) == 0
            && let Some(mut worker) = self.worker.try_lock()
            && !worker.may_wait(shell)
        {
            // A panic halts an embedded node before another shard gets the worker.
            return watched_call(|| worker.run_tasks(tasks, shell))();
        }
        self.waiting.fetch_add(1, Ordering::AcqRel);
        // The worker threads end after the shards, so the queue is open.
        let _ = self.queue.send(tasks);
        Ok(())
    }
}

impl<W: TaskRunner> TaskReceiver<W> {
    /// The worker thread's loop: merges queued tasks up to about `BATCH_BYTES_MAX`, and carries
    /// them out.
    pub(crate) fn run(&self, shell: &Shell) {
        while let Ok(mut tasks) = self.queue.recv() {
            let mut lists = 1;
            let mut total: usize = tasks.iter().map(W::bytes).sum();
            while total < BATCH_BYTES_MAX
                && let Ok(more) = self.queue.try_recv()
            {
                total += more.iter().map(W::bytes).sum::<usize>();
                tasks.extend(more);
                lists += 1;
            }
            if let Err(fatal) = self.worker.lock().run_tasks(tasks, shell) {
                return (shell.on_fatal)(fatal);
            }
            self.waiting.fetch_sub(lists, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::log::MemoryLog;
    use crate::runtime::metrics::Metrics;
    use crate::runtime::router::Router;
    use crate::transport::MemoryNetwork;
    use crate::types::StoreId;
    use std::sync::atomic::AtomicBool;
    use std::thread::{self, ThreadId};

    const INLINE_BYTES_MAX: usize = 100;
    const SMALL: usize = 1;
    const LARGE: usize = 1_000;

    /// Notes which thread carried out which task. A task with a gate waits there.
    #[derive(Default)]
    struct Stub {
        done: Arc<Mutex<Vec<(u64, ThreadId)>>>,
        may_wait: Arc<AtomicBool>,
    }

    struct Task {
        number: u64,
        bytes: usize,
        gate: Option<Receiver<()>>,
    }

    impl TaskRunner for Stub {
        type Task = Task;

        fn bytes(task: &Task) -> usize {
            task.bytes
        }

        fn shows_load(tasks: &[Task]) -> bool {
            tasks.len() > 1
        }

        fn may_wait(&self, _shell: &Shell) -> bool {
            self.may_wait.load(Ordering::Relaxed)
        }

        fn run_tasks(&mut self, tasks: Vec<Task>, _shell: &Shell) -> Result<(), Fatal> {
            for task in tasks {
                if let Some(gate) = task.gate {
                    gate.recv().unwrap();
                }
                self.done.lock().push((task.number, thread::current().id()));
            }
            Ok(())
        }
    }

    fn shell() -> Shell {
        let config = Arc::new(Config::default());
        Shell {
            router: Arc::new(Router::new(config, Vec::new(), MemoryLog::new(), Metrics::new())),
            transport: MemoryNetwork::new().link(StoreId(1)),
            clock: Arc::new(SystemClock),
            on_fatal: Arc::new(|fatal| panic!("{fatal}")),
        }
    }

    fn task(number: u64, bytes: usize) -> Vec<Task> {
        vec![Task { number, bytes, gate: None }]
    }

    /// Runs `submit` and returns the numbers of the tasks in their order, and whether this thread
    /// carried them out.
    fn run(submit: impl FnOnce(&TaskSender<Stub>, &Shell, &AtomicBool)) -> Vec<(u64, bool)> {
        let stub = Stub::default();
        let (done, may_wait) = (Arc::clone(&stub.done), Arc::clone(&stub.may_wait));
        let (queue, end) = task_queue(stub, INLINE_BYTES_MAX);
        let shell = shell();
        thread::scope(|scope| {
            scope.spawn(|| end.run(&shell));
            submit(&queue, &shell, &may_wait);
            drop(queue);
        });
        let me = thread::current().id();
        let done = done.lock();
        done.iter().map(|(number, by)| (*number, *by == me)).collect()
    }

    #[test]
    fn small_work_is_done_at_once_and_large_work_by_the_worker() {
        let done = run(|queue, shell, may_wait| {
            queue.submit(task(0, SMALL), shell).unwrap();
            may_wait.store(true, Ordering::Relaxed);
            queue.submit(task(1, SMALL), shell).unwrap();
            queue.submit(task(2, LARGE), shell).unwrap();
        });
        assert_eq!(done, [(0, true), (1, false), (2, false)]);
    }

    #[test]
    fn small_work_of_many_callers_is_done_by_the_worker() {
        let done = run(|queue, shell, _| {
            queue.submit((0..2).flat_map(|number| task(number, SMALL)).collect(), shell).unwrap();
        });
        assert_eq!(done, [(0, false), (1, false)]);
    }

    #[test]
    fn small_work_waits_behind_what_the_worker_has() {
        let done = run(|queue, shell, _| {
            let (open, gate) = unbounded();
            let first = Task { number: 0, bytes: LARGE, gate: Some(gate) };
            queue.submit(vec![first], shell).unwrap();
            queue.submit(task(1, SMALL), shell).unwrap();
            open.send(()).unwrap();
        });
        assert_eq!(done, [(0, false), (1, false)]);
    }

    #[test]
    fn order_is_kept_however_the_work_is_done() {
        let done = run(|queue, shell, _| {
            for number in 0..10_000 {
                let bytes = if number % 7 == 0 { LARGE } else { SMALL };
                queue.submit(task(number, bytes), shell).unwrap();
            }
        });
        assert!(done.iter().map(|(number, _)| *number).eq(0..10_000));
        assert!(done.iter().any(|(_, by_me)| !by_me));
    }
}
