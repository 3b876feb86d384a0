//! Reads what this version understands of policies that a later version has accepted, for a gateway that is older than
//! its store.
//!
//! Refusing all policies would cost every endpoint its stage. Omitting the one policy would hand its endpoints to a
//! pattern such as `*`, which may protect nothing. So only the fields that cannot be read are omitted.

use toml::{Table, Value};

use crate::rules::policy::set::{PolicySet, Source, parse_policy};

/// The values that replace unknown ones, in the fields whose default could let a retry run.
const STRICTEST: [(&str, &str); 4] =
    [("severity", "critical"), ("stage", "required"), ("on_lapse", "hold"), ("fail", "closed")];

/// The readable part of some policies.
#[derive(Debug)]
pub(crate) struct Salvaged {
    /// The policies, without their unreadable fields.
    pub set: PolicySet,
    /// Whether every endpoint still has its policy.
    pub has_all_endpoints: bool,
}

/// `None` if a file is not TOML, or the policies contradict each other.
#[must_use]
pub(crate) fn salvage(sources: &[Source<'_>]) -> Option<Salvaged> {
    let mut written = Table::new();
    for source in sources {
        if let Some(Value::Table(policies)) = source.text.parse::<Table>().ok()?.remove("policy") {
            written.extend(policies);
        }
    }
    let (mut files, mut has_all_endpoints) = (Vec::new(), true);
    for (name, policy) in &written {
        let kept = policy.as_table().and_then(|policy| readable_fields(name, policy));
        has_all_endpoints &= kept.as_ref().is_some_and(|kept| kept.get("endpoints") == policy.get("endpoints"));
        files.extend(kept.map(|kept| (name, format!("policy.{name} = {}", Value::Table(kept)))));
    }
    let set = PolicySet::parse(&Vec::from_iter(files.iter().map(|(name, text)| Source { name, text }))).ok()?;
    Some(Salvaged { set, has_all_endpoints })
}

fn readable_fields(name: &str, written: &Table) -> Option<Table> {
    let is_valid = |policy: Table| parse_policy("", name, Value::Table(policy)).is_ok();
    let strictest = STRICTEST.into_iter().filter(|(field, _)| written.contains_key(*field));
    let mut kept = Table::from_iter(strictest.map(|(field, value)| (field.to_owned(), value.into())));
    // Without its tenants a policy would apply to all of them.
    kept.extend(written.get("tenants").map(|tenants| ("tenants".to_owned(), tenants.clone())));
    // No other field is valid without the endpoints.
    for (field, value) in written.get_key_value("endpoints").into_iter().chain(written) {
        add_readable(&mut kept, field, value, &is_valid);
    }
    is_valid(kept.clone()).then_some(kept)
}

/// Adds as much of a field as leaves the table valid. One unknown header must not cost a policy the other headers, or the
/// stored statuses beside them.
fn add_readable(table: &mut Table, field: &str, value: &Value, is_valid: &dyn Fn(Table) -> bool) {
    let fits = |value: Value| is_valid(table.clone().into_iter().chain([(field.to_owned(), value)]).collect());
    let part = if fits(value.clone()) {
        value.clone()
    } else if let Value::Table(section) = value {
        let mut kept = Table::new();
        section.iter().for_each(|(inner, value)| add_readable(&mut kept, inner, value, &|part| fits(part.into())));
        kept.into()
    } else if let Value::Array(items) = value {
        Value::Array(items.iter().filter(|item| fits(Value::Array(vec![(*item).clone()]))).cloned().collect())
    } else {
        return;
    };
    if fits(part.clone()) {
        table.insert(field.to_owned(), part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_cannot_be_read_is_omitted_or_made_strict() {
        let file = |fields| {
            format!(
                "[policy]\nrest = {{ endpoints = ['*'], severity = 'low' }}\npay = {{ endpoints = ['pay'], {fields} }}"
            )
        };
        let documents = |set: PolicySet| Vec::from_iter(set.policies().values().map(|policy| policy.document.clone()));
        for (written, expected) in [
            ("severity = 'low', stage = 'strict', newer = 1", "severity = 'low', stage = 'strict'"),
            ("severity = 'newer', stage = 'newer'", "severity = 'critical', stage = 'required'"),
            ("severity = 'low', on_lapse = 'newer', fail = 7", "severity = 'low', on_lapse = 'hold', fail = 'closed'"),
            (
                "severity = 'high', response = { headers = ['date', 'vary'], statuses = ['201'] }",
                "severity = 'high', response = { headers = ['vary'], statuses = ['201'] }",
            ),
        ] {
            let salvaged = salvage(&[Source { name: "a", text: &format!("newer = 1\n{}", file(written)) }]).unwrap();
            let expected = PolicySet::parse(&[Source { name: "a", text: &file(expected) }]).unwrap();
            assert!(salvaged.has_all_endpoints);
            assert_eq!(documents(salvaged.set), documents(expected), "{written}");
        }
        let salvaged = salvage(&[Source { name: "a", text: &file("severity = 'low', tenants = 7") }]).unwrap();
        assert_eq!((salvaged.has_all_endpoints, salvaged.set.policies().len()), (false, 1));
    }
}
