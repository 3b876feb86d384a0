//! Makes and installs folders, with the mistakes that operators make. `tests/deploy/test_package.py` runs their nodes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use clap::Parser as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use super::*;
use crate::base::limits;
use crate::cli::settings::Settings;
use crate::cli::{Cli, Command};

/// Node 3 has an address that is reserved for documentation, so it is on another machine.
const REGION: &str = r#"cluster_id = "pay"
partitions = 2
node = [
  { id = 1, region = "eu", api = "127.0.0.1:7400", peer = "127.0.0.1:7401" },
  { id = 2, region = "us", api = "localhost:7410", peer = "localhost:7411" },
  { id = 3, region = "ap", api = "[2001:db8::3]:7400", peer = "203.0.113.3:7401" },
]
"#;
const ADD: &str = "add @pay --id 4 --region us --api [::1]:7400 --peer 127.0.0.4:7401";

/// A workstation with a region file, and a machine whose /etc/holdfast is the folder `etc`.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(tempfile::tempdir().unwrap());
        site.write("region.toml", REGION);
        site
    }

    fn created() -> Self {
        let site = Self::new();
        site.run("create @region.toml").unwrap();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn settings(&self, folder: &str) -> Settings {
        secret_files::read_toml(&self.path(folder).join("node.toml")).unwrap()
    }

    fn mode(&self, name: &str) -> u32 {
        fs::metadata(self.path(name)).unwrap().permissions().mode() & 0o777
    }

    /// Runs `holdfast setup`. `@` stands for the folder of the site.
    fn run(&self, line: &str) -> Result<String, CommandError> {
        let words = ["holdfast", "setup"].into_iter().chain(line.split(' '));
        let words = words.map(|word| word.strip_prefix('@').map_or_else(|| word.into(), |name| self.path(name)));
        let Command::Setup(command) = Cli::try_parse_from(words).map_err(CommandError::usage)?.command else {
            unreachable!("the second word is setup")
        };
        let SetupCommand::Install { folder } = command else { return execute(command) };
        Machine { directory: self.path("etc"), group_id: rustix::process::getegid().as_raw() }.install(&folder)
    }

    /// Copies the folder of a node to the machine, and returns the command that installs it.
    fn copied(&self, folder: &str) -> String {
        let copy = folder.replace('/', "-");
        for (name, text) in files(&self.path(folder)) {
            self.write(&format!("{copy}/{name}"), &text);
        }
        format!("install @{copy}")
    }

    /// Runs a command, and returns the names of the files that it has created or changed.
    fn changes(&self, line: &str) -> Vec<String> {
        let before = files(self.0.path());
        self.run(line).unwrap();
        let mut after = files(self.0.path());
        assert!(before.keys().all(|name| after.contains_key(name)), "{line} has removed a file");
        after.retain(|name, text| before.get(name) != Some(text));
        after.into_keys().collect()
    }

    #[track_caller]
    fn refuses(&self, line: &str, why: &str) {
        let before = files(self.0.path());
        let error = self.run(line).expect_err(line);
        assert!(error.exit == Exit::Usage && error.line().contains(why), "{line}: {}", error.line());
        assert!(files(self.0.path()) == before, "{line} has changed files");
    }
}

/// The texts of all files below a folder, by their relative paths.
fn files(folder: &Path) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for entry in folder.read_dir().unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            all.extend(files(&entry.path()).into_iter().map(|(inner, text)| (format!("{name}/{inner}"), text)));
        } else {
            all.insert(name, String::from_utf8_lossy(&fs::read(entry.path()).unwrap()).into_owned());
        }
    }
    all
}

#[test]
fn secrets_are_private_and_only_where_they_are_needed() {
    let site = Site::created();
    let all = files(&site.path("pay"));
    assert!(all.keys().all(|name| site.mode(&format!("pay/{name}")) == 0o600));
    assert_eq!(["pay", "pay/node-1", "pay/operator"].map(|name| site.mode(name)), [0o700; 3]);
    let copies = |name: &str| all.values().filter(|text| text.contains(&all[name])).count();
    assert_eq!(["ca.key", "node-1/node.key", "root.key"].map(copies), [1, 1, 4]);

    let installed = site.changes(&site.copied("pay/node-2"));
    let modes: Vec<String> = installed.iter().map(|name| format!("{name} {:o}", site.mode(name))).collect();
    assert_eq!(
        modes.join(", ").replace("etc/", ""),
        "ca.pem 644, node.key 640, node.pem 644, node.toml 640, region.toml 644, root.key 640"
    );
    assert_eq!(site.settings("etc").console_hosts.unwrap(), ["localhost"]);
}

#[test]
fn the_room_of_a_new_cluster_is_printed() {
    let printed = Site::new().run("create @region.toml").unwrap();
    assert!(printed.contains(" 60.0 GiB") && printed.contains(" 9 million"), "{printed}");
}

#[test]
fn a_second_run_replaces_no_key() {
    let site = Site::created();
    site.run(&site.copied("pay/node-1")).unwrap();
    for folder in [".", "pay", "pay/node-1", "etc"] {
        site.refuses(&format!("create @{folder}/region.toml"), "holdfast setup add");
    }
    site.write("other/region.toml", REGION);
    site.run("create @other/region.toml").unwrap();
    let install = site.copied("other/pay/node-1");
    site.refuses(&install, "a second run");
    fs::remove_file(site.path("etc/node.toml")).unwrap();
    site.refuses(&install, "root.key differs");

    site.write("pay/root.key", "");
    site.refuses(ADD, "root.key is damaged");
    fs::remove_file(site.path("pay/root.key")).unwrap();
    site.refuses(ADD, "needs the root key of the others");
    site.write("pay/ca.key", &site.read("other/pay/ca.key"));
    site.refuses("renew @pay", "lacks the certificate of ca.key");
    fs::remove_file(site.path("pay/ca.key")).unwrap();
    site.refuses("renew @pay", "ca.key is needed");
}

#[test]
fn a_folder_in_the_wrong_place_is_not_installed() {
    let site = Site::created();
    site.refuses("install @pay", "must not be on a node");
    site.refuses("install @pay/node-1", "must not be on a node");
    site.refuses(&site.copied("pay/operator"), "name the folder of a node");
    site.refuses(&site.copied("pay/node-3"), "node 3 at 203.0.113.3");

    let behind_nat = site.read("pay/node-3/node.toml") + "peer_listen = \"127.0.0.1:7401\"\n";
    site.write("pay/node-3/node.toml", &behind_nat);
    site.run(&site.copied("pay/node-3")).unwrap();
    site.refuses(&site.copied("pay/node-1"), "this machine has node 3");
}

#[test]
fn wrong_input_leaves_nothing_behind() {
    let site = Site::new();
    site.refuses("create @region.toml --host https://lb.test", "without scheme");
    site.refuses("create @region.toml --domain a/b", "such as example.com");
    site.refuses(&format!("create @region.toml{}", " --host a".repeat(limits::MAX_SHARED_HOSTS + 1)), "at most");
    site.refuses("create @region.toml --ca @region.toml", "has no certificate");
    site.refuses("renew @region.toml", "has no setup.toml");
    site.write("region.toml", &REGION.replace("localhost:7410", "10.0.0.256:7410"));
    site.refuses("create @region.toml", "node 2 has \"10.0.0.256:7410\"");
    site.write("pay/notes", "");
    site.refuses("create @region.toml", "is in the way");
}

#[test]
fn an_added_node_joins_with_the_same_keys_and_an_unused_number() {
    let site = Site::created();
    assert!(site.changes(ADD).iter().all(|name| name.starts_with("pay/node-4/")));
    site.run(&site.copied("pay/node-4")).unwrap();
    assert_eq!(site.settings("etc").join.unwrap(), ["localhost:7411", "127.0.0.1:7401", "203.0.113.3:7401"]);
    assert_eq!(site.settings("etc").peer_names, site.settings("pay/node-1").peer_names);
    assert_eq!(site.read("etc/root.key"), site.read("pay/node-1/root.key"));

    site.refuses(ADD, "the number 4 is taken");
    fs::remove_dir_all(site.path("pay/node-3")).unwrap();
    site.refuses(&ADD.replace("--id 4", "--id 3"), "the number 3 is taken");
    assert!(site.run(&ADD.replace("4 --region us", "5 --region sa")).unwrap().contains("The region sa is new"));
    fs::rename(site.path("pay/node-5"), site.path("pay/node-6")).unwrap();
    site.refuses("renew @pay", "node-6 has the settings of node 5");
}

#[test]
fn a_renewal_replaces_only_certificates_and_their_keys() {
    let site = Site::created();
    site.run(ADD).unwrap();
    site.run(&site.copied("pay/node-1")).unwrap();
    let moved = site.read("etc/node.toml") + "advertise = \"moved.test:7400\"\n";
    site.write("etc/node.toml", &moved);
    site.write("etc/root.key", &format!("{}=\n", "A".repeat(43)));
    site.refuses(&site.copied("pay/node-1"), "lacks moved.test");

    site.write("pay/node-1/node.toml", &moved);
    let renewed: Vec<_> =
        (1..=4).flat_map(|id| ["key", "pem"].map(|end| format!("pay/node-{id}/node.{end}"))).collect();
    assert_eq!(site.changes("renew @pay"), renewed);
    let install = site.copied("pay/node-1");
    assert_eq!(site.changes(&install), ["etc/node.key", "etc/node.pem"]);
    assert!(site.run(&install).unwrap().contains("Kept /etc/holdfast/root.key"));
}

#[test]
fn a_new_ca_is_trusted_before_its_certificates_are_installed() {
    let site = Site::created();
    let old = site.read("pay/ca.pem");
    site.run(&site.copied("pay/node-1")).unwrap();
    site.run("renew @pay --new-ca").unwrap();
    assert_eq!(site.changes(&site.copied("pay/node-1")), ["etc/ca.pem"]);
    site.write("pay/ca.pem", &site.read("pay/ca.pem").replace(&old, ""));
    site.run("renew @pay").unwrap();
    site.run(&site.copied("pay/node-1")).unwrap();
    assert_eq!(site.read("pay/operator/ca.pem"), site.read("etc/ca.pem"));

    site.run("renew @pay --new-ca").unwrap();
    site.run("renew @pay").unwrap();
    site.refuses(&site.copied("pay/node-1"), "do not trust the new CA yet");
}

#[test]
fn a_lost_cluster_folder_can_be_put_together_from_the_machines() {
    let site = Site::created();
    site.run(&site.copied("pay/node-1")).unwrap();
    for (name, text) in files(&site.path("etc")) {
        site.write(&format!("new/node-1/{name}"), &text);
    }
    for name in ["ca.pem", "root.key", "region.toml"] {
        site.write(&format!("new/{name}"), &site.read(&format!("etc/{name}")));
    }
    let peer_name = site.settings("etc").peer_names.unwrap().remove(0);
    site.write("new/setup.toml", &format!("peer_name = {peer_name:?}\nhosts = []\ncompany_ca = false\n"));
    site.run("renew @new --new-ca").unwrap();
    site.run(&site.copied("new/node-1")).unwrap();
    site.run("renew @new").unwrap();
    assert_eq!(site.changes(&site.copied("new/node-1")), ["etc/node.key", "etc/node.pem"]);
}

#[test]
fn what_the_ca_of_a_company_returns_is_checked() {
    let site = Site::new();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let create = "create @region.toml --ca @company.pem --domain example.com";
    site.write("company.pem", &(ca.pem() + &ca.key().serialize_pem()));
    site.refuses(create, "has a private key");
    site.write("company.pem", &ca.pem());
    assert!(!site.changes(create).contains(&"pay/ca.key".to_owned()));
    site.refuses(&site.copied("pay/node-1"), "have your CA sign node.csr");

    let signed = |node: &str, names: [&str; 2]| {
        let key = KeyPair::from_pem(&site.read(&format!("pay/{node}/node.key"))).unwrap();
        let certificate = CertificateParams::new(names.map(String::from)).unwrap().signed_by(&key, &ca).unwrap();
        site.write("pay/node-1/node.pem", &certificate.pem());
        site.copied("pay/node-1")
    };
    let peer_name = site.settings("pay/node-1").peer_names.unwrap().remove(0);
    assert!(peer_name.ends_with(".example.com"));
    let (_, pem) = x509_parser::pem::parse_x509_pem(site.read("pay/node-1/node.csr").as_bytes()).unwrap();
    let (_, request) = X509CertificationRequest::from_der(&pem.contents).unwrap();
    let requested = format!("{:?}", request.requested_extensions().unwrap().collect::<Vec<_>>());
    for part in ["[127, 0, 0, 1]", &peer_name, "server_auth: true", "client_auth: true"] {
        assert!(requested.contains(part), "{part}: {requested}");
    }
    site.refuses(&signed("node-2", ["127.0.0.1", &peer_name]), "is not the key of");
    site.refuses(&signed("node-1", ["127.0.0.2", &peer_name]), "lacks 127.0.0.1");
    site.refuses(&signed("node-1", ["127.0.0.1", "other.example.com"]), "no name of peer_names");
    site.run(&signed("node-1", ["127.0.0.1", &peer_name])).unwrap();

    assert!(site.changes("renew @pay").iter().all(|name| name.ends_with("node.csr")));
    let unsigned = site.run(&site.copied("pay/node-1")).unwrap();
    assert!(unsigned.contains("unchanged") && unsigned.contains("have your CA sign node.csr"), "{unsigned}");
    let install = signed("node-1", ["127.0.0.1", &peer_name]);
    assert!(site.run(&install).unwrap().starts_with("Replaced node.pem of node 1"));
    fs::write(site.path("pay-node-1/node.pem"), ca.der()).unwrap();
    site.refuses(&install, "is in DER: convert it");
    site.refuses("renew @pay --new-ca", "your company's CA signs");
}

#[test]
fn folders_that_have_come_apart_are_reported() {
    let site = Site::created();
    assert!(!site.run(ADD).unwrap().contains("warning") && !site.run("renew @pay").unwrap().contains("warning"));
    site.write("pay/node-2/root.key", &Site::created().read("pay/root.key"));
    site.write("pay/region.toml", &REGION.replace("7410", "7420"));
    let report = site.run("renew @pay").unwrap();
    assert!(report.contains("root.key differs from that in node-2."), "{report}");
    assert!(report.contains("region.toml differs from that in node-1, node-2, node-3."), "{report}");

    site.run("renew @pay --new-ca").unwrap();
    let report = site.run(&ADD.replace("--id 4", "--id 5")).unwrap();
    assert!(report.contains("the new CA has signed") && report.contains("root.key differs"), "{report}");
}

#[test]
fn the_operator_gets_the_addresses_of_one_region() {
    let script = Site::created().read("pay/operator/env");
    assert!(script.contains("\nexport HOLDFAST_ADDRESS='https://127.0.0.1:7400'"), "{script}");
    assert!(script.contains("\n# export HOLDFAST_ADDRESS='https://localhost:7410'"), "{script}");
    let site = Site::new();
    site.write("region.toml", REGION.replace("\"us\"", "\"eu\"").replace("\"ap\"", "\"eu\"").as_str());
    site.run("create @region.toml").unwrap();
    let all = "\nexport HOLDFAST_ADDRESS='https://127.0.0.1:7400,https://localhost:7410,https://[2001:db8::3]:7400'";
    assert!(site.read("pay/operator/env").contains(all));
}

#[test]
fn the_certificate_of_a_company_is_checked_before_requests_are_made() {
    let params = |name: &str, is_ca: bool, last_year: i32| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params
    };
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(params("Root", true, 4000), key()).unwrap();
    let expired = params("Old", true, 2020).self_signed(&key()).unwrap().pem();
    let [intermediate, leaf] =
        [true, false].map(|is_ca| params("Sub", is_ca, 4000).signed_by(&key(), &root).unwrap().pem());
    let create = "create @region.toml --ca @company";
    let with = |bytes: &[u8]| {
        let site = Site::new();
        fs::write(site.path("company"), bytes).unwrap();
        site
    };

    let site = with(root.der());
    assert!(!site.run(create).unwrap().contains("warning"));
    assert_eq!(site.read("pay/node-1/ca.pem"), root.pem());
    with(&root.der().repeat(2)).refuses(create, "not a single certificate");
    with(leaf.as_bytes()).refuses(create, "\"CN=Sub\" is not a CA, and was issued by \"CN=Root\"");
    with(expired.as_bytes()).refuses(create, "expired at 2020-01-01");
    let report = |text: &str| with(text.as_bytes()).run(create).unwrap();
    assert!(report(&intermediate).contains("an intermediate CA without its root"));
    assert!(!report(&(intermediate + &root.pem())).contains("warning"));
    assert!(report(&(expired + &root.pem())).contains("\"CN=Old\" expired"));
}
