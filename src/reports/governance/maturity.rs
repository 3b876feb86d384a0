//! The levels L1 to L4 of an endpoint, a tenant or everything. `requirements` judges what a level needs; this file
//! derives levels and builds the report.

mod requirements;

use self::requirements::{Assessor, Member, Requirement};
use super::document::{Cell, Column, Outcome, Table};
use super::judgement::Judgement;
use super::subject::{self, Subject};
use super::{Document, Evidence};
use crate::rules::traffic::Counts;

const REQUIREMENTS: &[Column] = &[
    Column::new("level", "level"),
    Column::new("requirement", "requirement"),
    Column::new("outcome", "outcome"),
    Column::new("meaning", "needs"),
    Column::new("evidence", "evidence"),
];

const TENANTS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoints", "endpoints"),
    Column::new("level", "level"),
    Column::new("lacks", "next level lacks"),
];

const ENDPOINTS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("severity", "severity"),
    Column::new("level", "level"),
    Column::new("lacks", "next level lacks"),
];

const LEVEL: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("level", "level"),
    Column::new("lacks", "next level lacks"),
];

const NEXT: &[Column] = &[
    Column::new("level", "level"),
    Column::new("requirement", "requirement"),
    Column::new("outcome", "outcome"),
    Column::new("evidence", "evidence"),
    Column::new("fix", "fix"),
    Column::new("command", "command"),
];

/// The result of every requirement for some endpoints, in the order of the levels.
struct Assessment(Vec<(Requirement, Judgement)>);

/// The level of the scope, of its tenants and of its endpoints. The last table has what the next level lacks.
#[must_use]
pub(crate) fn report(evidence: &Evidence) -> Document {
    let (assessor, subjects, scope) = (Assessor::new(evidence), Subject::all(evidence), &evidence.scope);
    let members: Vec<Member<'_>> = subjects.iter().map(|subject| assessor.member(subject)).collect();
    // Endpoints that are asked for by name have to meet all requirements, whatever their severity.
    let is_named = scope.endpoint.is_some();
    let nothing = Counts::default();
    let other = if scope.tenant.is_none() && !is_named { &evidence.traffic.other } else { &nothing };
    let whole = Assessment(assessor.assess(&members, is_named, other));

    let tenants = members.chunk_by(|a, b| a.subject.id.tenant == b.subject.id.tenant).filter_map(|group| {
        let [tenant, _] = Cell::endpoint(&group.first()?.subject.id);
        let level = Assessment(assessor.assess(group, is_named, &nothing)).cells();
        Some([tenant, Cell::Count(group.len() as u64)].into_iter().chain(level).collect())
    });
    let endpoints = members.iter().map(|member| {
        let level = Assessment(assessor.assess(std::slice::from_ref(member), true, &nothing)).cells();
        let severity = Cell::text(member.subject.contract.severity.as_str());
        Cell::endpoint(&member.subject.id).into_iter().chain([severity]).chain(level).collect()
    });
    let named = [scope.tenant.as_ref().map(|id| id.as_str()), scope.endpoint.as_ref().map(|name| name.as_str())];
    let level = named.map(|name| name.map_or(Cell::Empty, Cell::text)).into_iter().chain(whole.cells()).collect();
    let unmeasured = "A tenant without a critical endpoint is not measured.".to_owned();
    let alone = "An endpoint by itself has to meet every requirement, whatever its severity.".to_owned();
    let tables = vec![
        whole.requirements(),
        Table { notes: vec![unmeasured], ..Table::new("tenants", "Tenants", TENANTS, tenants.collect()) },
        Table { notes: vec![alone], ..Table::new("endpoints", "Endpoints", ENDPOINTS, endpoints.collect()) },
        Table::new("level", "Level", LEVEL, vec![level]),
        whole.next(),
    ];
    let summary = format!("Level: {}. A level needs all of its requirements and of those below.", whole.level());
    Document {
        kind: "maturity",
        title: format!("Maturity of {}", subject::scope_name(scope)),
        made_at_unix_ms: evidence.now_unix_ms,
        notes: std::iter::once(summary).chain(subject::coverage(&evidence.traffic)).collect(),
        tables,
        has_failed: false,
    }
}

impl Assessment {
    /// The requirements that do not hold, of the lowest level that has some.
    fn lacking(&self) -> impl Iterator<Item = &(Requirement, Judgement)> {
        let open = self.0.iter().filter(|(_, result)| !result.is_met());
        let next = open.clone().next().map(|(requirement, _)| requirement.level);
        open.filter(move |(requirement, _)| Some(requirement.level) == next)
    }

    fn level(&self) -> String {
        match self.lacking().next().map(|(requirement, result)| (requirement.level, result.outcome)) {
            None => "L4".to_owned(),
            Some((1, Outcome::NotMeasured)) => Outcome::NotMeasured.as_str().to_owned(),
            Some((1, _)) => "below L1".to_owned(),
            Some((next, _)) => format!("L{}", next - 1),
        }
    }

    /// The cells `level` and `lacks`.
    fn cells(&self) -> [Cell; 2] {
        let lacks: Vec<&str> = self.lacking().map(|(requirement, _)| requirement.id).collect();
        [Cell::Text(self.level()), if lacks.is_empty() { Cell::Empty } else { Cell::Text(lacks.join(", ")) }]
    }

    fn requirements(&self) -> Table {
        let row = |(requirement, result): &(Requirement, Judgement)| {
            let cells = [Cell::Outcome(result.outcome), Cell::text(requirement.meaning), Cell::text(&result.evidence)];
            name(requirement).into_iter().chain(cells).collect()
        };
        Table::new("requirements", "Requirements", REQUIREMENTS, self.0.iter().map(row).collect())
    }

    fn next(&self) -> Table {
        let Some((first, _)) = self.lacking().next() else {
            let notes = vec!["Nothing: L4 is the highest level.".to_owned()];
            return Table { notes, ..Table::new("next", "What the next level lacks", NEXT, Vec::new()) };
        };
        let row = |(requirement, result): &(Requirement, Judgement)| {
            name(requirement).into_iter().chain(result.clone().into_cells()).collect()
        };
        Table::new("next", &format!("What L{} lacks", first.level), NEXT, self.lacking().map(row).collect())
    }
}

/// The cells `level` and `requirement`.
fn name(requirement: &Requirement) -> [Cell; 2] {
    [Cell::Text(format!("L{}", requirement.level)), Cell::text(requirement.id)]
}
