//! `holdfast ctl streams`: the replication progress of each stream.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::cli::client::NodeConnection;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Prints the position up to which each stream is replicated, as the queried node knows it.
pub(super) async fn show(node: &NodeConnection, output: Output) -> Result<Exit, CommandError> {
    let v1::StreamsResponse { streams, more } = node.response(node.admin().streams(v1::StreamsRequest {}).await)?;
    let documents: Vec<_> = streams.iter().map(document).collect();
    output.print(&text(&streams, more), &json!({ "streams": documents, "more": more }))
}

fn document(stream: &v1::StreamStatus) -> serde_json::Value {
    json!({
        "home": stream.home,
        "partition": stream.partition,
        "epoch": stream.epoch,
        "region": stream.region,
        "known": stream.known,
        "written": stream.written,
        "sealed": stream.sealed,
    })
}

fn text(streams: &[v1::StreamStatus], more: bool) -> String {
    if streams.is_empty() {
        return "the cluster has a single region: nothing is replicated to others\n".to_owned();
    }
    let rows = streams.iter().map(|stream| {
        let epoch = if stream.epoch == 0 { "local".to_owned() } else { stream.epoch.to_string() };
        let written = match stream.written {
            Some(written) => written.to_string(),
            None if stream.sealed => stream.known.to_string(),
            None => "?".to_owned(),
        };
        let known = stream.known.to_string();
        [stream.home.clone(), stream.partition.to_string(), epoch, stream.region.clone(), known, written]
    });
    let heads = ["home", "partition", "epoch", "region", "replicated", "written"];
    let more = if more { "there are more streams, which are not shown\n" } else { "" };
    format!("{}{more}", output::table(heads, rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_position_is_not_guessed() {
        let stream = |written, sealed| v1::StreamStatus { known: 7, written, sealed, ..v1::StreamStatus::default() };
        let last =
            |stream| text(&[stream], false).lines().last().unwrap_or_default().split("  ").last().map(str::to_owned);
        let cases = [(Some(9), false, "9"), (None, true, "7"), (None, false, "?")];
        for (written, sealed, expected) in cases {
            assert_eq!(last(stream(written, sealed)).as_deref().map(str::trim), Some(expected));
        }
    }
}
