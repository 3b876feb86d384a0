//! The medians of all rounds, as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::regions::{ROUND_TRIP, RegionFigures};
use crate::stores::Store;
use crate::workload::Measurement;

const SPEED_HEADER: &str = "\
| store | clients | cycles/s | ratio | reserve p50 ms | p99 | p99.9 | server CPU µs/cycle | client CPU µs/cycle \
| other busy cores | errors | the ratio is to |
|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|---|";
const STORE_HEADER: &str = "\
| store | bytes/key on a node | bounded log MiB | peak memory MiB | fdatasync p50 ms | an acknowledged write is | version |
|---|--:|--:|--:|--:|---|---|";
const REGIONS_HEADER: &str = "\
| store | order p50 ms: fastest region | second | slowest | after a kill: longest time without a grant, ms \
| orders that failed or took over 1 s |
|---|--:|--:|--:|--:|--:|";

/// What the rounds have measured of one store.
pub(crate) struct StoreResults {
    pub(crate) store: Store,
    pub(crate) by_clients: BTreeMap<usize, Vec<Measurement>>,
    pub(crate) regions: Vec<RegionFigures>,
    pub(crate) sync_ms: Vec<f64>,
    pub(crate) peak_mib: Vec<f64>,
    pub(crate) bytes_per_key: Option<u64>,
    pub(crate) log_bytes: Option<u64>,
}

impl StoreResults {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            by_clients: BTreeMap::new(),
            regions: Vec::new(),
            sync_ms: Vec::new(),
            peak_mib: Vec::new(),
            bytes_per_key: None,
            log_bytes: None,
        }
    }
}

/// Tables of speeds, of the stores, and of regions. Errors are the sum of all rounds.
pub(crate) fn render(all: &[StoreResults]) -> String {
    let mut lines = vec![SPEED_HEADER.to_owned()];
    for clients in all.iter().flat_map(|results| results.by_clients.keys()).collect::<BTreeSet<_>>() {
        for results in all {
            let Some(rounds) = results.by_clients.get(clients) else { continue };
            let peer = all.iter().find(|peer| peer.store.kind == results.store.kind.baseline());
            let baseline = peer.and_then(|peer| peer.by_clients.get(clients)).map_or(&[][..], Vec::as_slice);
            let (cells, peer) = (speed_cells(rounds, baseline), peer.map_or("–", |peer| &peer.store.name));
            lines.push(format!("| {} | {clients} | {cells} | {peer} |", results.store.name));
        }
    }
    lines.push(format!("\n{STORE_HEADER}"));
    for StoreResults { store, sync_ms, peak_mib, bytes_per_key, log_bytes, .. } in all {
        let key = cell(bytes_per_key.map(|bytes| bytes as f64), 0);
        let log = cell(log_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20)), 0);
        let sync = cell(median(sync_ms.iter().copied()), 3);
        let peak = cell(median(peak_mib.iter().copied()), 0);
        let Store { name, kind, version, .. } = store;
        lines.push(format!("| {name} | {key} | {log} | {peak} | {sync} | {} | {version} |", kind.durability()));
    }
    let in_regions: Vec<_> = all.iter().filter(|results| !results.regions.is_empty()).collect();
    if !in_regions.is_empty() {
        lines.push(format!("\nThree regions, with a round trip of {ROUND_TRIP:?} between them:\n\n{REGIONS_HEADER}"));
    }
    for StoreResults { store, regions, .. } in in_regions {
        let column =
            |figure: &dyn Fn(&RegionFigures) -> Option<f64>| cell(median(regions.iter().filter_map(figure)), 0);
        let orders = [0, 1, 2].map(|rank| column(&|round| round.order_ms.get(rank).copied())).join(" | ");
        let (gap, late) =
            (column(&|round| Some(round.longest_gap_ms)), column(&|round| Some(round.late_orders as f64)));
        lines.push(format!("| {} | {orders} | {gap} | {late} |", store.name));
    }
    lines.join("\n")
}

fn speed_cells(rounds: &[Measurement], baseline: &[Measurement]) -> String {
    let column = |figure: fn(&Measurement) -> f64, decimals| cell(median(rounds.iter().map(figure)), decimals);
    let speed = |rounds: &[Measurement]| median(rounds.iter().map(|round| round.cycles_per_second));
    [
        cell(speed(rounds), 0),
        cell(speed(rounds).zip(speed(baseline)).map(|(speed, baseline)| speed / baseline), 2),
        column(|round| round.p50_ms, 2),
        column(|round| round.p99_ms, 2),
        column(|round| round.p999_ms, 2),
        column(|round| round.server_us_per_cycle, 1),
        column(|round| round.client_us_per_cycle, 1),
        column(|round| round.other_cores, 2),
        rounds.iter().map(|round| round.errors).sum::<u64>().to_string(),
    ]
    .join(" | ")
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    value.filter(|value| value.is_finite()).map_or("–".to_owned(), |value| format!("{value:.decimals$}"))
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some(upper.midpoint(*values.get((values.len() - 1) / 2)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_value_or_between_two() {
        assert_eq!(median([]), None);
        assert_eq!(median([90.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median([4.0, 90.0, 1.0, 2.0]), Some(3.0));
    }

    #[test]
    fn a_row_has_the_ratio_of_medians_and_the_errors_of_all_rounds() {
        let round = |cycles_per_second, errors| Measurement { cycles_per_second, errors, ..Measurement::default() };
        let rounds = [round(10.0, 7), round(700.0, 0), round(600.0, 0)];
        let row = speed_cells(&rounds, &[round(1000.0, 0)]);
        assert!(row.starts_with("600 | 0.60 |") && row.ends_with("| 7"), "{row}");
        assert!(speed_cells(&rounds, &[]).starts_with("600 | – |"));
    }
}
