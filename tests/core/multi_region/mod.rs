//! Tests of the global group's core, module `home`.
//!
//! * [`world`]: a global group in memory, without a log or a disk. [`render`] formats replies and rows.
//! * [`scripts`]: the golden scripts of `tests/scripts/home`, in the language of [`script`], with every reply and
//!   refusal. [`votes`] has the commands of a voting region.
//! * [`routes`]: where a `Reserve` goes, in golden scripts of `tests/scripts/route`.
//! * [`merging`]: merging in any order, compared with a second implementation.
//! * [`history`]: random histories of a home in three regions, whose streams arrive in parts, repeatedly and late.
//!   [`invariants`] checks each of them, [`orders`] checks that the order of deliveries does not matter, and
//!   [`mutants`] that the checks can fail.
//! * [`stored`]: frozen bytes of the values in [`samples`]. [`kept`] checks that all commands and decisions survive
//!   encoding.
//! * [`system`]: regions and the global group together: P1, P2, P3 and P5.

mod history;
mod invariants;
mod merging;
mod mutants;
mod orders;
mod render;
mod round_trip;
mod routes;
pub(crate) mod samples;
mod script;
mod scripts;
mod stored;
mod system;
mod votes;
pub(crate) mod world;
