//! Addresses in the manual that released programs, SDKs, charts and alerts print. An operator follows them during an
//! incident, with today's manual and a program that cannot be changed any more.

use std::collections::BTreeSet;

use crate::checks::{Tree, exists};
use crate::text::{addresses, links, resolve};

/// The addresses of all releases, one a line. Lines are only added.
pub(crate) const RELEASED: &str = "tests/released/addresses.txt";

/// Files that users get with their comments. The page on commands stands for the doc comments that become `--help`.
const SHIPPED: &[&str] = &["sdk/", "deploy/", "proto/holdfast/", ".github/", "docs/reference/cli.md"];

/// Returns a line for each released address that is gone.
pub(crate) fn missing(tree: &Tree) -> Vec<String> {
    let gone = tree.get(RELEASED).into_iter().flat_map(|list| list.lines()).filter(|address| !exists(address, tree));
    gone.map(|address| {
        format!("{address}: a release prints it. Leave a link to the new place there (docs/CONTRIBUTING.md#the-manual)")
    })
    .collect()
}

/// The text of [`RELEASED`], with the addresses that these sources print.
pub(crate) fn with_this_release(tree: &Tree) -> String {
    let all: BTreeSet<String> = tree.iter().flat_map(|(path, text)| printed(path, text)).collect();
    all.into_iter().map(|address| address + "\n").collect()
}

fn printed(path: &str, text: &str) -> Vec<String> {
    let named = |text: &str| addresses(text).map(|(_, address)| address.to_owned()).collect::<Vec<_>>();
    let is_shipped = SHIPPED.iter().any(|place| path.starts_with(place)) && !path.starts_with("sdk/conformance/");
    if path == RELEASED || is_shipped {
        named(text)
    } else if path.starts_with("src/") {
        text.lines().filter(|line| !line.trim_start().starts_with("//")).flat_map(named).collect()
    } else if path.starts_with("docs/operations/") {
        // The console has the runbooks, and prints the paths of the other pages that they link.
        let others = links(text).into_iter().filter(|(_, link)| link.starts_with("../"));
        let others = others.filter_map(|(_, link)| resolve(path, &link)).flat_map(|target| named(&target));
        others.chain([path.to_owned()]).collect()
    } else if path.starts_with("docs/reference/errors/") {
        vec![path.to_owned()]
    } else {
        Vec::new()
    }
}
