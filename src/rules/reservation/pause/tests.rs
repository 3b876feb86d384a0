//! Queues of workers on simulated time, against the pauses alone.

use super::*;

const TICK: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// A queue with a backlog without end. Each worker runs one job at a time, and asks again a second after a refusal.
#[derive(Default)]
struct Queue {
    pauses: Pauses,
    now: Duration,
    /// For each worker, when it is free, and the attempt that ends then.
    workers: Vec<(Duration, Option<(RecordKey, Progress)>)>,
    granted: u32,
    held: u32,
    done: u32,
    most_at_once: usize,
}

fn key(number: u32) -> RecordKey {
    RecordKey { tenant: TenantId::parse("shop").unwrap(), key: IdempotencyKey::parse(&format!("k{number}")).unwrap() }
}

fn event(worker: usize, progress: Progress) -> AttemptEvent {
    let worker = Worker(NonZeroU32::MIN.saturating_add(u32::try_from(worker).unwrap()));
    AttemptEvent { endpoint: EndpointName::parse("charge").unwrap(), worker, progress }
}

impl Queue {
    fn of(workers: usize) -> Self {
        Self { workers: vec![(Duration::ZERO, None); workers], ..Self::default() }
    }

    fn admit(&mut self, number: u32, worker: usize, stagger: Duration) -> Result<(), Duration> {
        let AttemptEvent { endpoint, worker, .. } = event(worker, Progress::Granted);
        self.pauses.admit((&key(number), &endpoint), worker, || stagger, self.now)
    }

    fn observe(&mut self, number: u32, worker: usize, progress: Progress) {
        self.pauses.observe(&key(number), &event(worker, progress), self.now);
    }

    /// `fails` gets the worker and the number of the job. A failure takes one tick, and a success twenty.
    fn run(&mut self, seconds: u32, fails: impl Fn(usize, u32) -> bool) {
        let end = self.now + seconds * SECOND;
        while self.now < end {
            for worker in 0..self.workers.len() {
                if self.workers[worker].0 <= self.now {
                    self.step(worker, &fails);
                }
            }
            self.most_at_once = self.most_at_once.max(self.workers.iter().filter(|(_, job)| job.is_some()).count());
            self.now += TICK;
            self.pauses.forget(self.now);
        }
    }

    fn step(&mut self, worker: usize, fails: impl Fn(usize, u32) -> bool) {
        if let Some((key, progress)) = self.workers[worker].1.take() {
            self.pauses.observe(&key, &event(worker, progress), self.now);
            *(if progress == Progress::Failed { &mut self.held } else { &mut self.done }) += 1;
        }
        let number = self.granted;
        if self.admit(number, worker, Duration::ZERO).is_err() {
            self.workers[worker].0 = self.now + SECOND;
            return;
        }
        self.observe(number, worker, Progress::Granted);
        self.granted += 1;
        let (ticks, progress) = if fails(worker, number) { (1, Progress::Failed) } else { (20, Progress::Succeeded) };
        self.workers[worker] = (self.now + ticks * TICK, Some((key(number), progress)));
    }
}

#[test]
fn an_outage_holds_few_keys_and_work_resumes_soon() {
    for workers in [1, 2, 10, 50] {
        let mut queue = Queue::of(workers);
        queue.run(1, |_, _| false);
        queue.run(2, |_, _| true);
        queue.most_at_once = 0;
        queue.run(58, |_, _| true);
        assert!(queue.held as usize <= workers + 11, "{} keys of {workers} workers are held", queue.held);
        assert_eq!((queue.most_at_once, queue.pauses.paused().len()), (1, 1));
        queue.run(35, |_, _| false);
        assert_eq!(queue.pauses.paused(), [], "{workers} workers");
    }
}

#[test]
fn a_long_outage_costs_two_keys_a_minute() {
    let mut queue = Queue::of(10);
    queue.run(60, |_, _| true);
    let before = queue.held;
    queue.run(600, |_, _| true);
    assert!((18..=20).contains(&(queue.held - before)), "{}", queue.held - before);
}

#[test]
fn bad_messages_in_a_row_do_not_stop_a_queue() {
    for workers in [1, 4] {
        let mut queue = Queue::of(workers);
        queue.run(60, |_, number| number < 8);
        assert!(queue.held == 8 && queue.done > 150 && queue.pauses.paused().is_empty(), "{} are done", queue.done);
    }
    let mut queue = Queue::of(1);
    queue.run(1, |_, number| number % 5 < 4);
    assert!(queue.done >= 4, "four failures in a row pause nothing");
}

#[test]
fn a_broken_worker_is_paused_alone() {
    let (mut healthy, mut queue) = (Queue::of(9), Queue::of(10));
    healthy.run(60, |_, _| false);
    queue.run(60, |worker, _| worker == 0);
    assert_eq!(queue.done, healthy.done);
    assert!(queue.held <= 11, "{}", queue.held);
    let [PausedEndpoint { is_whole: false, workers: 1, .. }] = queue.pauses.paused()[..] else { panic!("one worker") };
}

#[test]
fn the_processes_of_a_broken_machine_do_not_take_the_trials_of_a_healthy_worker() {
    let mut queue = Queue::of(17);
    queue.run(1, |_, _| true);
    queue.workers.push((queue.now, None));
    queue.run(60, |worker, _| worker < 17);
    assert!(queue.done > 250, "of 300: {}", queue.done);
}

#[test]
fn a_killed_worker_pauses_nobody() {
    let mut queue = Queue::default();
    (0..50).for_each(|number| queue.observe(number, 0, Progress::Silent));
    assert_eq!((queue.pauses.paused(), queue.admit(50, 1, Duration::ZERO)), (Vec::new(), Ok(())));
    queue.observe(50, 1, Progress::Silent);
    assert!(queue.admit(51, 2, Duration::ZERO).is_err(), "workers that keep dying pause the endpoint");
}

#[test]
fn a_trial_keeps_others_waiting_until_it_ends_or_has_run_too_long() {
    let mut queue = Queue::default();
    (0..5).for_each(|number| queue.observe(number, 0, Progress::Failed));
    assert_eq!(queue.admit(5, 0, Duration::ZERO), Err(limits::FIRST_PAUSE));
    queue.now += limits::FIRST_PAUSE;
    assert!(queue.admit(5, 0, limits::TRIAL_STAGGER).is_err(), "it is the turn of another leader");
    queue.observe(6, 0, Progress::Granted);
    queue.now += SECOND;
    assert_eq!((queue.admit(5, 0, Duration::ZERO), queue.admit(6, 0, Duration::ZERO)), (Err(SECOND), Ok(())));
    queue.observe(6, 0, Progress::Ended);
    assert_eq!((queue.admit(5, 0, Duration::ZERO), queue.admit(7, 0, Duration::ZERO)), (Ok(()), Err(SECOND)));
    queue.now += limits::LONGEST_TRIAL;
    assert_eq!(queue.admit(7, 0, Duration::ZERO), Ok(()));
}

#[test]
fn memory_is_bounded_and_old_failures_are_forgotten() {
    let mut queue = Queue::default();
    for number in 0..2_000 {
        queue.observe(number, number as usize, Progress::Failed);
        let endpoint = EndpointName::parse(&format!("e{number}")).unwrap();
        queue.pauses.observe(&key(number), &AttemptEvent { endpoint, ..event(0, Progress::Failed) }, queue.now);
    }
    let most_workers = queue.pauses.0.values().map(|failures| failures.workers.len()).max();
    assert_eq!(
        (queue.pauses.0.len(), most_workers),
        (limits::MAX_FAILING_ENDPOINTS, Some(limits::MAX_FAILING_WORKERS))
    );
    queue.pauses.forget(limits::FAILURE_MEMORY);
    assert!(queue.pauses.0.is_empty());
}
