//! The medians of all rounds, as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::faults::{FAULTS, FaultFigures, ORDERS_PER_SECOND, WINDOW};
use crate::peak::{PHASES, PhaseFigures};
use crate::regions::{ROUND_TRIP, RegionFigures};
use crate::stores::{KeyKind, Store};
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
const KEY_KINDS_HEADER: &str = "\
| store | key | order p50 ms |
|---|---|--:|";
const PHASES_HEADER: &str = "\
| store | load | orders/s | of its best | served, % | of the rest refused as `overloaded`, % | grants not completed \
| order p50 ms | p99 | server cores | server CPU ms/order |
|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

/// What the rounds have measured of one store.
pub(crate) struct StoreResults {
    pub(crate) store: Store,
    pub(crate) by_clients: BTreeMap<usize, Vec<Measurement>>,
    pub(crate) regions: Vec<RegionFigures>,
    /// For each round, the latency in ms of each of [`KeyKind::ALL`].
    pub(crate) key_kinds: Vec<Vec<f64>>,
    /// For each round, the figures of all [`PHASES`].
    pub(crate) phases: Vec<Vec<PhaseFigures>>,
    /// For each of [`FAULTS`], unless it cannot be injected.
    pub(crate) faults: Vec<Option<FaultFigures>>,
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
            key_kinds: Vec::new(),
            phases: Vec::new(),
            faults: Vec::new(),
            sync_ms: Vec::new(),
            peak_mib: Vec::new(),
            bytes_per_key: None,
            log_bytes: None,
        }
    }
}

/// Tables of speeds, of the stores, of regions, of kinds of keys, of loads, and of faults. Errors and uncompleted grants
/// are sums of all rounds.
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
    lines.extend(key_kinds_table(all));
    let with_phases: Vec<_> = all.iter().filter(|results| !results.phases.is_empty()).collect();
    if !with_phases.is_empty() {
        lines.push(format!("\nThree regions of three nodes, with a round trip of {ROUND_TRIP:?}:\n\n{PHASES_HEADER}"));
    }
    for StoreResults { store, phases, .. } in with_phases {
        for (index, phase) in PHASES.iter().enumerate() {
            let rounds: Vec<_> = phases.iter().filter_map(|round| round.get(index)).collect();
            lines.push(format!("| {} | {phase} | {} |", store.name, phase_cells(&rounds)));
        }
    }
    lines.extend(faults_table(all));
    lines.join("\n")
}

fn faults_table(all: &[StoreResults]) -> Vec<String> {
    let stores: Vec<_> = all.iter().filter(|results| !results.faults.is_empty()).collect();
    if stores.is_empty() {
        return Vec::new();
    }
    let names: String = stores.iter().map(|results| format!(" {}: p99 ms | failed |", results.store.name)).collect();
    let orders = ORDERS_PER_SECOND * WINDOW.as_secs_f64();
    let mut lines = vec![
        format!(
            "\nThree nodes of one region, measured once: {orders} orders in {WINDOW:?}. The p99 is of those served.\n"
        ),
        format!("| a node that leads |{names}"),
        format!("|---|{}", "--:|--:|".repeat(stores.len())),
    ];
    for (index, fault) in FAULTS.iter().enumerate() {
        let cells = stores.iter().map(|results| match results.faults.get(index) {
            Some(Some(figures)) => format!(" {} | {} |", cell(figures.p99_ms, 0), figures.failed),
            Some(None) => " cannot be injected | – |".to_owned(),
            None => " – | – |".to_owned(),
        });
        lines.push(format!("| {fault} |{}", cells.collect::<String>()));
    }
    lines
}

fn key_kinds_table(all: &[StoreResults]) -> Vec<String> {
    let mut lines = Vec::new();
    for StoreResults { store, key_kinds, .. } in all.iter().filter(|results| !results.key_kinds.is_empty()) {
        for (index, kind) in KeyKind::ALL.into_iter().enumerate() {
            let latency = cell(median(key_kinds.iter().filter_map(|round| round.get(index).copied())), 1);
            lines.push(format!("| {} | {} | {latency} |", store.name, kind.name()));
        }
    }
    if !lines.is_empty() {
        lines.insert(0, format!("\nOne order at a time, in the same regions:\n\n{KEY_KINDS_HEADER}"));
    }
    lines
}

fn phase_cells(rounds: &[&PhaseFigures]) -> String {
    let column = |figure: fn(&PhaseFigures) -> Option<f64>, decimals| {
        cell(median(rounds.iter().copied().filter_map(figure)), decimals)
    };
    [
        column(|round| Some(round.orders_per_second), 0),
        column(|round| round.share_of_best, 2),
        column(|round| round.served_percent, 1),
        column(|round| round.refused_percent, 1),
        rounds.iter().map(|round| round.uncompleted).sum::<usize>().to_string(),
        column(|round| round.p50_ms, 0),
        column(|round| round.p99_ms, 0),
        column(|round| Some(round.server_cores), 2),
        column(|round| round.server_ms_per_order, 1),
    ]
    .join(" | ")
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
