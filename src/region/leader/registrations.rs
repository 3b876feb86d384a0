//! The registrations that a leader works on in one term. It ends all others (R18).

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::base::ids::{Epoch, HomeId};
use crate::rules::multi_region::registration::Registration;

/// The running registrations of a partition. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registrations(Arc<Mutex<HashMap<HomeId, Numbers>>>);

#[derive(Debug, Default)]
struct Numbers {
    running: BTreeSet<u64>,
    /// The first number that this term has not used.
    next: u64,
}

/// A registration, which runs until this is dropped.
#[derive(Debug)]
pub(crate) struct RunningRegistration {
    all: Registrations,
    pub(crate) registration: Registration,
}

impl Drop for RunningRegistration {
    fn drop(&mut self) {
        if let Some(numbers) = self.all.lock().get_mut(&self.registration.home) {
            numbers.running.remove(&self.registration.number);
        }
    }
}

impl Registrations {
    fn lock(&self) -> MutexGuard<'_, HashMap<HomeId, Numbers>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a registration. `unused` is the first number that the regional log does not have for the home.
    pub(crate) fn begin(&self, home: &HomeId, epoch: Epoch, unused: u64) -> RunningRegistration {
        let mut homes = self.lock();
        let numbers = homes.entry(home.clone()).or_default();
        let number = numbers.next.max(unused).max(1);
        numbers.next = number.saturating_add(1);
        numbers.running.insert(number);
        RunningRegistration { all: self.clone(), registration: Registration { home: home.clone(), epoch, number } }
    }

    /// Whether a call still works on a registration.
    pub(crate) fn is_running(&self, registration: &Registration) -> bool {
        self.lock().get(&registration.home).is_some_and(|numbers| numbers.running.contains(&registration.number))
    }

    /// The number of running registrations.
    pub(crate) fn count(&self) -> usize {
        self.lock().values().map(|numbers| numbers.running.len()).sum()
    }

    /// The number below which no registration of a home runs, or begins later. `unused` as for `begin`.
    pub(crate) fn first_running(&self, home: &HomeId, unused: u64) -> u64 {
        let first = self.lock().get(home).and_then(|numbers| numbers.running.first().copied());
        first.map_or(unused, |first| first.min(unused))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_ends_what_it_does_not_work_on() {
        let (all, [eu, us]) = (Registrations::default(), ["eu", "us"].map(|name| HomeId::parse(name).unwrap()));
        assert_eq!(all.first_running(&eu, 7), 7, "those of earlier terms");
        let [first, second] = [7, 7].map(|unused| all.begin(&eu, Epoch::FIRST, unused));
        assert_eq!([&first, &second].map(|one| one.registration.number), [7, 8], "the log has neither yet");
        assert_eq!((all.first_running(&eu, 9), all.first_running(&us, 0)), (7, 0));
        let ended = second.registration.clone();
        drop(second);
        assert_eq!((all.first_running(&eu, 9), all.is_running(&ended)), (7, false));
        assert!(all.is_running(&first.registration));
        drop(first);
        assert_eq!(all.first_running(&eu, 9), 9);
    }
}
