//! Tests of the pure core: what may happen to a key, and that nothing else does.
//!
//! * [`world`]: a partition in memory, without logs or disks. It applies commands to records, and keeps what the core
//!   leaves to its caller. [`render`] formats replies and records.
//! * [`scripts`]: the golden scripts of `tests/scripts`, in the language of [`script`]. `REWRITE=1` writes the current
//!   replies: read the diff.
//! * [`coverage`]: every reply, refusal, event and sweep occurs in the scripts.
//! * [`steps`]: random histories of a few keys. [`reference`] is a second implementation, written from the docs and not
//!   from the code, and [`invariants`] hold whatever the replies are. [`properties`] checks histories against both.
//! * [`mutants`]: planted bugs, each of which the checks have to detect.
//! * [`home`]: the same for the core of the global group.
//! * [`policies`]: golden scripts in a language of their own: the policy of an endpoint, its defaults, the lint.
//! * [`golden_bytes`]: frozen bytes of every stored format, for the values in [`samples`]. [`refused_records`]: invalid
//!   records are refused when they are read. [`golden_traffic`] has the bytes of reported traffic,
//!   [`golden_registration`] those of votes, [`golden_protection`] those of encryption.

mod coverage;
mod golden_bytes;
mod golden_checks;
mod golden_clock_jumps;
mod golden_dates;
mod golden_deliveries;
mod golden_ended;
mod golden_losses;
mod golden_protection;
mod golden_registration;
mod golden_runs;
mod golden_saga_stages;
mod golden_stories;
mod golden_tenant_moves;
mod golden_traffic;
mod invariants;
mod multi_region;
mod mutants;
mod policies;
mod properties;
mod reference;
mod refused_records;
mod released_items;
mod render;
mod samples;
mod script;
mod scripts;
mod steps;
mod world;
