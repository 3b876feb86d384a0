//! Runs commands against a fake node and checks their exit codes, which scripts depend on.

use crate::cli::exit::Exit;
use crate::cli::fake_node::{FakeNode, Fault};

#[test]
fn commands_end_as_documented() -> anyhow::Result<()> {
    let sound = FakeNode::start(Fault::None)?;
    let ill = FakeNode::start(Fault::Silent)?;
    let dir = tempfile::tempdir()?;
    let body = dir.path().join("body");
    std::fs::write(&body, b"{}")?;
    let large = dir.path().join("large");
    std::fs::write(&large, vec![0; crate::base::limits::MAX_ENVELOPE_BODY_BYTES + 1])?;
    let (body, large) = (body.display().to_string(), large.display().to_string());
    let resolve = |rest: &[&str]| {
        let mut arguments = vec!["key", "resolve", "demo", "unknown", "--actor", "me", "--reason", "checked"];
        arguments.extend(rest);
        arguments.into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let cases = [
        (&sound, words("status"), Exit::Ok),
        (&sound, words("status --output json"), Exit::Ok),
        (&ill, words("status"), Exit::Failed),
        (&sound, words("upgrade"), Exit::Ok),
        (&sound, words("upgrade --output json"), Exit::Ok),
        (&sound, words("upgrade finish --reason done --actor me"), Exit::Failed),
        (&sound, words("key show demo unknown"), Exit::Ok),
        (&sound, words("key show demo unknown --output json"), Exit::Ok),
        (&sound, words("key show demo missing"), Exit::NoRecord),
        (&sound, words("key show demo missing --output json"), Exit::NoRecord),
        (&sound, words("key history demo unknown"), Exit::Ok),
        (&sound, words("key history demo missing"), Exit::NoRecord),
        (&sound, resolve(&["--not-executed"]), Exit::Ok),
        (&sound, resolve(&["--executed-status", "201", "--body-file", &body, "--header", "a:b"]), Exit::Ok),
        (&sound, resolve(&["--executed-status", "201", "--body-file", &large]), Exit::Usage),
        (&sound, resolve(&["--executed-status", "201", "--body-file", "/missing"]), Exit::Usage),
        (&sound, resolve(&["--not-executed", "--fencing", "1.8"]), Exit::Failed),
        (&sound, resolve(&["--not-executed", "--fencing", "1.8", "--output", "json"]), Exit::Failed),
        (&sound, words("key resolve demo missing --actor me --reason x --not-executed"), Exit::NoRecord),
        (
            &sound,
            vec!["key", "resolve", "demo", "unknown", "--actor", "", "--reason", "x", "--not-executed"]
                .into_iter()
                .map(str::to_owned)
                .collect(),
            Exit::Usage,
        ),
        (&sound, words("rotate-cluster-key"), Exit::Ok),
        (&sound, words("rotate-cluster-key --actor ada --reason leaked"), Exit::Ok),
        (&sound, words("clock accept"), Exit::Ok),
        (&sound, words("clock accept --actor ada --reason checked"), Exit::Ok),
        (&sound, words("members"), Exit::Ok),
        (&sound, words("members --output json"), Exit::Ok),
        (&sound, words("members replace 2 --with 4"), Exit::Ok),
        (&sound, words("members remove 1 --actor ada --reason gone"), Exit::Failed),
        (&sound, words("transfer --to 1"), Exit::Ok),
        (&sound, words("transfer --to 1 --output json"), Exit::Ok),
        (&sound, words("snapshot"), Exit::Ok),
        (&sound, words("snapshot --output json"), Exit::Ok),
        (&sound, words("homes"), Exit::Failed),
        (&sound, words("streams"), Exit::Ok),
        (&sound, words("streams --output json"), Exit::Ok),
        (&sound, words("doubt"), Exit::Failed),
        (&sound, words("doubt --keys"), Exit::Failed),
        (&sound, words("doubt --output json"), Exit::Failed),
        (&sound, words("region"), Exit::Ok),
        (&sound, words("region --output json"), Exit::Ok),
        (&sound, words("region add sa --nodes 7,8 --actor me --reason x"), Exit::Ok),
        (&sound, words("region drain ap --actor me --reason x"), Exit::Ok),
        (&sound, words("region drain eu --wait 1ms --actor me --reason x"), Exit::Failed),
        (&sound, words("region remove ap --actor me --reason x"), Exit::Ok),
        (&sound, words("region lost eu --actor me --reason x"), Exit::Ok),
        (&sound, words("region failover manual --actor me --reason x"), Exit::Ok),
        (&sound, words("registration enable --actor me --reason x"), Exit::Ok),
        (&sound, words("registration enable --tenant acme --actor me --reason x"), Exit::Failed),
        (&sound, words("region failover automatic --actor me --reason x --output json"), Exit::Ok),
        (&sound, words("region bounds --home-lease 30s --max-unshipped 5000 --actor me --reason x"), Exit::Ok),
        (&sound, words("region bounds --max-unshipped-age 20s --actor me --reason x --output json"), Exit::Ok),
        (&sound, words("region bounds --home-lease 1s --actor me --reason x"), Exit::Failed),
        (&sound, words("region bounds --actor me --reason x"), Exit::Usage),
        (&sound, words("home move us --to us --wait 0ms --actor me --reason x"), Exit::Ok),
        (&sound, words("home move us --to eu --wait 1ms --actor me --reason x --output json"), Exit::Failed),
        (&sound, words("home consistency us global --actor me --reason x"), Exit::Ok),
        (&sound, words("conflicts"), Exit::Failed),
        (&sound, words("conflicts --output json"), Exit::Failed),
        (&sound, words("conflict take 0-aa --actor me --instead-of ada"), Exit::Ok),
        (&sound, words("conflict close 0-aa --compensated --actor me --reason refunded"), Exit::Ok),
        (&sound, words("conflict close 0-aa --actor me --reason refunded"), Exit::Usage),
    ];
    for (node, arguments, exit) in cases {
        expect_exit(node, arguments, exit);
    }
    Ok(())
}

fn expect_exit(node: &FakeNode, arguments: Vec<String>, exit: Exit) {
    let mut line = vec!["holdfast".to_owned(), "ctl".to_owned(), "--address".to_owned(), node.address.to_string()];
    line.extend(arguments);
    let code = crate::cli::main(line.iter().map(std::ffi::OsString::from));
    assert_eq!(code, exit.code(), "{line:?}");
}

#[test]
fn policy_commands_end_as_documented() -> anyhow::Result<()> {
    let sound = FakeNode::start(Fault::None)?;
    let behind = FakeNode::start(Fault::Silent)?;
    let dir = tempfile::tempdir()?;
    let file = |name: &str, text: &str| std::fs::write(dir.path().join(name), text);
    let charges = "[policy.charges]\nendpoints = [\"POST /v1/charges\"]\nseverity = \"critical\"\n";
    file("same", &format!("{charges}lease = \"20s\"\n"))?;
    file("longer", &format!("{charges}lease = \"30s\"\n"))?;
    file("shorter", &format!("{charges}lease = \"10s\"\n"))?;
    file("unwise", &format!("{charges}fail = \"open\"\n"))?;
    file("refused", &format!("{charges}leese = \"10s\"\n"))?;
    let more = "[policy.writes]\nendpoints = [\"POST /v2/*\"]\nseverity = \"high\"\n";
    file("more", more)?;
    let cases = [
        (&sound, "policy list", Exit::Ok),
        (&sound, "policy list --output json", Exit::Ok),
        (&sound, "policy show", Exit::Ok),
        (&sound, "policy show --revision 2 --policy charges", Exit::Ok),
        (&sound, "policy show --policy charges --output json", Exit::Ok),
        (&sound, "policy show --policy other", Exit::Failed),
        (&sound, "policy show --revision 9", Exit::Usage),
        (&sound, "policy explain x", Exit::Ok),
        (&sound, "policy explain x --tenant acme", Exit::Ok),
        (&sound, "policy explain x --tenant acme --output json", Exit::Ok),
        (&sound, "policy diff DIR/shorter", Exit::Ok),
        (&sound, "policy diff DIR/shorter --output json", Exit::Ok),
        (&sound, "policy diff DIR/refused", Exit::Usage),
        (&sound, "policy diff DIR/missing", Exit::Usage),
        (&sound, "policy apply DIR/longer DIR/more --actor ada --reason why", Exit::Ok),
        (&sound, "policy apply DIR/same --actor ada --reason why --output json", Exit::Ok),
        (&sound, "policy apply DIR/same --actor  --reason why", Exit::Usage),
        (&sound, "policy apply DIR/shorter --actor ada --reason why", Exit::Failed),
        (&sound, "policy apply DIR/shorter --actor ada --reason why --shorten", Exit::Ok),
        (&sound, "policy apply DIR/more --actor ada --reason why --shorten", Exit::Failed),
        (&sound, "policy apply DIR/more --actor ada --reason why --shorten --prune", Exit::Ok),
        (&sound, "policy apply DIR/shorter --actor ada", Exit::Usage),
        (&sound, "policy apply DIR/longer --dry-run", Exit::Ok),
        (&sound, "policy apply DIR/longer --dry-run --output json", Exit::Ok),
        (&sound, "policy apply DIR/shorter --dry-run", Exit::Failed),
        (&sound, "policy apply DIR/unwise --dry-run --shorten", Exit::Failed),
        (&sound, "policy apply DIR/refused --dry-run --output json", Exit::Failed),
        (&sound, "policy apply DIR/missing --dry-run", Exit::Usage),
        // Another revision was applied in between.
        (&behind, "policy apply DIR/longer --actor ada --reason why", Exit::Failed),
        (&behind, "policy apply DIR/longer --dry-run", Exit::Ok),
    ];
    let dir = dir.path().display().to_string();
    for (node, line, exit) in cases {
        expect_exit(node, line.split(' ').map(|word| word.replace("DIR", &dir)).collect(), exit);
    }
    Ok(())
}

#[test]
fn tenant_and_audit_commands_end_as_documented() -> anyhow::Result<()> {
    let sound = FakeNode::start(Fault::None)?;
    let dir = tempfile::tempdir()?;
    let line =
        |partition, sequence| format!("{{\"region\":\"eu\",\"partition\":{partition},\"sequence\":{sequence}}}\n");
    std::fs::write(dir.path().join("one"), line(0, 1))?;
    std::fs::write(dir.path().join("long-ago"), line(1, 90))?;
    std::fs::write(dir.path().join("torn"), line(0, 1) + line(0, 2).trim_end())?;
    let cases = [
        ("tenant list", Exit::Ok),
        ("tenant list --output json", Exit::Ok),
        ("tenant show acme", Exit::Ok),
        ("tenant show acme --output json", Exit::Ok),
        ("tenant show other", Exit::Failed),
        ("tenant create acme --home eu --max-bytes 10GiB --actor ada --reason why", Exit::Ok),
        ("tenant create acme --actor ada --reason ", Exit::Usage),
        ("tenant set acme --max-keys 5 --no-max-bytes --actor ada --reason why", Exit::Ok),
        ("tenant limit acme --keys-per-second 5 --actor ada --reason why", Exit::Ok),
        ("tenant set other --max-keys 5 --actor ada --reason why", Exit::Failed),
        ("tenant close acme --actor ada --reason why", Exit::Ok),
        ("tenant reopen acme --actor ada --reason why --output json", Exit::Ok),
        ("audit", Exit::Ok),
        ("audit --since 1d --action set-policies --output json", Exit::Ok),
        ("audit --after DIR/one --output json", Exit::Ok),
        ("audit --after DIR/one --after DIR/long-ago", Exit::Failed),
        ("audit --after DIR/torn", Exit::Usage),
        ("audit --after DIR/missing", Exit::Usage),
    ];
    let dir = dir.path().display().to_string();
    for (line, exit) in cases {
        expect_exit(&sound, line.split(' ').map(|word| word.replace("DIR", &dir)).collect(), exit);
    }
    Ok(())
}
