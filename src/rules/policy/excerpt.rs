//! The part of the policies that applies to some tenants, for a caller that may not learn of the others.

use toml::{Table, Value};

use crate::rules::policy::document::PolicyFile;

/// Returns the policies that name no tenant or one for which `is_own` holds, without the names of other tenants. Each
/// own tenant's endpoints get from them what they get from all.
///
/// # Errors
/// If a text is no policy file.
pub(crate) fn for_tenants<'a>(
    texts: impl IntoIterator<Item = &'a str>,
    is_own: impl Fn(&str) -> bool,
) -> Result<Table, toml::de::Error> {
    let mut policies = Table::new();
    for text in texts {
        for (name, mut policy) in toml::from_str::<PolicyFile>(text)?.policy {
            if let Some(Value::Array(tenants)) = policy.get_mut("tenants") {
                tenants.retain(|tenant| tenant.as_str().is_some_and(&is_own));
                if tenants.is_empty() {
                    continue;
                }
            }
            policies.insert(name, policy);
        }
    }
    Ok(policies)
}
