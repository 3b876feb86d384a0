//! `holdfast ctl streams` and `doubt`: the replication progress of each stream, and the ended epochs that may have
//! unreplicated grants.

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

/// Prints the ended epochs that may have unreplicated grants. Exits with 1 if one of them is not declared lost.
pub(super) async fn doubt(node: &NodeConnection, output: Output) -> Result<Exit, CommandError> {
    let homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
    let all = homes.iter().flat_map(|home| home.ended.iter().map(move |ended| (home, ended)));
    let epochs: Vec<_> = all.filter(|(_, ended)| !ended.global).collect();
    output.print(&doubt_text(&epochs), &json!({ "epochs": epochs.iter().map(epoch_document).collect::<Vec<_>>() }))?;
    Ok(if epochs.iter().all(|(_, ended)| ended.lost) { Exit::Ok } else { Exit::Failed })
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

fn epoch_document((home, ended): &(&v1::HomeStatus, &v1::EndedEpoch)) -> serde_json::Value {
    json!({
        "home": home.home,
        "partition": home.partition,
        "epoch": ended.epoch,
        "region": ended.region,
        "ended_at_unix_ms": ended.ended_at_unix_ms,
        "lost": ended.lost,
    })
}

fn doubt_text(epochs: &[(&v1::HomeStatus, &v1::EndedEpoch)]) -> String {
    if epochs.is_empty() {
        return "no key is in doubt\n".to_owned();
    }
    let heads = ["home", "partition", "keys up to epoch", "of region", "ended", "without response"];
    let rows = epochs.iter().map(|(home, ended)| {
        [
            home.home.clone(),
            home.partition.to_string(),
            ended.epoch.to_string(),
            ended.region.clone(),
            output::rfc3339(ended.ended_at_unix_ms),
            if ended.lost { "granted, flagged" } else { "held back" }.to_owned(),
        ]
    });
    let others = match epochs.iter().all(|(_, ended)| ended.lost) {
        true => "granted with the flag",
        false => "held back until the region returns or is declared lost",
    };
    format!(
        "{}\nOf registered keys only those are in doubt that the region had just received.\nKeys with a response are replayed. The others are {others}: \
         docs/operations/lost-region.md\n",
        output::table(heads, rows)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_in_doubt_are_listed_with_the_handling_of_their_keys() {
        let home = v1::HomeStatus { home: "eu".to_owned(), partition: 3, ..v1::HomeStatus::default() };
        let ended = |epoch, lost| v1::EndedEpoch { epoch, region: "us".to_owned(), lost, ..v1::EndedEpoch::default() };
        let (lost, awaited) = (ended(4, true), ended(6, false));
        let text = doubt_text(&[(&home, &lost), (&home, &awaited)]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains(" 4 ") && lines[1].ends_with("granted, flagged"), "{text}");
        assert!(lines[2].contains(" 6 ") && lines[2].ends_with("held back"), "{text}");
        assert!(!doubt_text(&[(&home, &lost)]).contains("held back"));
        assert_eq!(doubt_text(&[]), "no key is in doubt\n");
    }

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
