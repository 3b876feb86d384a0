//! The runbooks of `docs/operations`. They are in the program, because a tunnel to a node may be all that works.

use maud::{Html, html};
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};

use crate::serving::console::layout::Page;

macro_rules! runbooks {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../../../../docs/operations/", $name, ".md")))),*]
    };
}

static RUNBOOKS: &[(&str, &str)] = runbooks! {
    "README" "backups" "certificates" "conflicts" "corruption" "drills" "duplicate-write" "fsync-error" "full-disk"
    "health" "held-clock" "killed-node" "label-limit" "lost-disk" "lost-majority" "lost-region" "make-a-region"
    "members" "move-a-home" "no-home-lease" "old-backup" "outdated-data" "overdue-review" "probes"
    "quota" "regions-behind" "regions" "restore" "reused-keys" "rolling-restart" "slow-node" "stopped-partition"
    "unknown-outcomes" "unreachable-node" "upgrade"
};

/// The Markdown of a runbook.
pub(in crate::serving::console) fn text(name: &str) -> Option<&'static str> {
    RUNBOOKS.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

pub(super) fn page(name: &str) -> Option<Page> {
    let (title, markdown) = text(name)?.strip_prefix("# ")?.split_once('\n')?;
    let body = html! {
        article { (Html::from_already_escaped(to_html(markdown))) }
        p.hint { "From " code { "docs/operations/" (name) ".md" } ". " a href="README" { "All runbooks" } }
    };
    Some(Page { title: title.to_owned(), body, ..Page::default() })
}

/// Converts Markdown. Links to other runbooks stay links. The console lacks the other pages, so their files are named.
fn to_html(markdown: &str) -> String {
    let mut events: Vec<Event<'_>> = Vec::new();
    let (mut heading, mut missing_page) = (None, None);
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        #[expect(clippy::wildcard_enum_match_arm, reason = "all other events stay as they are")]
        match event {
            Event::Start(Tag::Link { link_type, dest_url, title, id }) => match runbook_address(&dest_url) {
                Some(address) => {
                    events.push(Event::Start(Tag::Link { link_type, dest_url: address.into(), title, id }))
                }
                None => missing_page = Some(dest_url),
            },
            Event::End(TagEnd::Link) => events.push(match missing_page.take() {
                Some(file) => Event::Text(format!(" ({})", repository_path(&file)).into()),
                None => event,
            }),
            Event::Start(Tag::Heading { .. }) => {
                heading = Some(events.len());
                events.push(event);
            }
            Event::End(TagEnd::Heading(level)) => {
                if let Some((start, content)) = heading.take().and_then(|at| events.get_mut(at..)?.split_first_mut()) {
                    *start = heading_with_anchor(level, content);
                }
                events.push(event);
            }
            Event::Html(text) | Event::InlineHtml(text) => events.push(Event::Text(text)),
            _ => events.push(event),
        }
    }
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events.into_iter());
    html
}

fn runbook_address(link: &str) -> Option<String> {
    let (file, _) = link.split_once('#').unwrap_or((link, ""));
    (file.is_empty() || text(file.strip_suffix(".md")?).is_some()).then(|| link.replacen(".md", "", 1))
}

fn repository_path(link: &str) -> String {
    link.strip_prefix("../../").map_or_else(|| link.replacen("../", "docs/", 1), str::to_owned)
}

/// A heading with the anchor that it has where the repository is hosted.
fn heading_with_anchor<'a>(level: HeadingLevel, content: &[Event<'_>]) -> Event<'a> {
    let texts = content
        .iter()
        .filter_map(|event| if let Event::Text(text) | Event::Code(text) = event { Some(&**text) } else { None });
    let kept = |character: &char| character.is_alphanumeric() || " -_".contains(*character);
    let anchor = texts.flat_map(str::chars).filter(kept).collect::<String>().to_lowercase().replace(' ', "-");
    Event::Start(Tag::Heading { level, id: Some(anchor.into()), classes: Vec::new(), attrs: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_runbook_is_in_the_program() {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operations")).unwrap();
        for file in files.map(|file| file.unwrap().path()) {
            assert!(page(file.file_stem().unwrap().to_str().unwrap()).is_some(), "add {file:?} to RUNBOOKS");
        }
    }

    #[test]
    fn links_lead_to_runbooks_or_name_their_file() {
        let html = to_html("## Add a `node`!\n\n[a](members.md#add-a-node) [b](#x) [c](../reference/tls.md) <d>");
        let expected = "<h2 id=\"add-a-node\">Add a <code>node</code>!</h2>\n\
            <p><a href=\"members#add-a-node\">a</a> <a href=\"#x\">b</a> c (docs/reference/tls.md) &lt;d&gt;</p>\n";
        assert_eq!(html, expected);
    }
}
