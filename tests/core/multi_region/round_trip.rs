//! The core, with a check that all commands and decisions are the same after encoding and decoding, as on their way
//! through a log and a store.

use holdfast::rules::multi_region::{GlobalCommand, GlobalContext, GlobalDecision, RowWrite};
use holdfast::storage::codec::batch::{self, Batch, GlobalOperation, LogOperation};
use holdfast::storage::codec::multi_region::{
    decode_entry, decode_group, decode_home, decode_home_consistency, decode_record, decode_stream, decode_task,
    encode_entry, encode_group, encode_home, encode_home_consistency, encode_record, encode_stream, encode_task,
};

use crate::multi_region::world::{World, core};

/// Decides a command, and checks that the command and all changed rows survive encoding.
pub(crate) fn checked_core(world: &World, command: &GlobalCommand, context: &GlobalContext) -> GlobalDecision {
    as_logged(command);
    let decision = core(world, command, context);
    decision.writes.iter().for_each(as_stored);
    decision
}

/// Checks that a command is the same after it was written to a log and read.
pub(crate) fn as_logged(command: &GlobalCommand) {
    let operation = LogOperation::Global(Box::new(GlobalOperation { command: command.clone(), envelopes: Vec::new() }));
    let batch = Batch { clock_unix_ms: 0, is_dated: false, operations: vec![operation] };
    assert_eq!(batch::decode(batch::encode(&batch)).as_ref(), Ok(&batch));
}

/// Checks that a changed row is the same after it was stored and read.
fn as_stored(write: &RowWrite) {
    match write {
        RowWrite::Group(group) => assert_eq!(decode_group(encode_group(group)).as_ref(), Ok(group)),
        RowWrite::Home(_, home) => assert_eq!(decode_home(encode_home(home)).as_ref(), Ok(&**home)),
        RowWrite::Stream(_, Some(stream)) => assert_eq!(decode_stream(encode_stream(stream)).as_ref(), Ok(stream)),
        RowWrite::Consistency(_, contracts) => {
            assert_eq!(decode_home_consistency(encode_home_consistency(contracts)).as_ref(), Ok(contracts));
        }
        RowWrite::Record(_, Some(record)) => assert_eq!(decode_record(encode_record(record)).as_ref(), Ok(&**record)),
        RowWrite::Task(_, Some(task)) => assert_eq!(decode_task(encode_task(task)).as_ref(), Ok(&**task)),
        RowWrite::Entry(_, Some(entry)) => assert_eq!(decode_entry(encode_entry(entry)).as_ref(), Ok(&**entry)),
        RowWrite::Stream(_, None)
        | RowWrite::Record(_, None)
        | RowWrite::Task(_, None)
        | RowWrite::Entry(_, None)
        | RowWrite::Envelope(..)
        | RowWrite::Horizon(..) => {}
    }
}
