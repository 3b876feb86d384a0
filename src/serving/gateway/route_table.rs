//! Route table: selects a route by host, method and path. The most specific path wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::{Method, Uri};

use super::route::{Route, is_path};
use super::settings::{InvalidSettings, RouteSettings, Settings};
use super::validation;
use crate::base::clock::Monotonic;

/// Maximum number of routes.
const MAX_ROUTES: usize = 1_000;

/// All routes of a gateway.
#[derive(Debug)]
pub(super) struct RouteTable {
    routes: Vec<Arc<Route>>,
    /// Paths by host; the empty name matches all other hosts.
    hosts: BTreeMap<String, PathsByMethod>,
}

/// Paths of one host, by method; the empty name matches all other methods.
type PathsByMethod = BTreeMap<String, matchit::Router<usize>>;

impl RouteTable {
    /// Validates the routes and builds the table. A route that was in the previous table keeps its state.
    ///
    /// # Errors
    /// The first mistake, with its route.
    pub(super) fn new(settings: &Settings, before: Option<&Self>, now: Monotonic) -> Result<Self, InvalidSettings> {
        if settings.route.is_empty() || settings.route.len() > MAX_ROUTES {
            let count = settings.route.len();
            return Err(InvalidSettings(format!("there are {count} routes: write 1 to {MAX_ROUTES} [[route]]")));
        }
        validation::validate(settings)?;
        let mut routes = Vec::new();
        for (number, route_settings) in settings.route.iter().enumerate() {
            let same = before.and_then(|table| table.routes.iter().find(|route| route.is_same_route(route_settings)));
            routes.push(Arc::new(Route::new(number, route_settings, same.map(Arc::as_ref), now)?.load_tls(settings)?));
        }
        let mut table = Self { routes, hosts: BTreeMap::new() };
        let hosts: BTreeSet<String> = table.routes.iter().map(|route| host_of(&route.settings)).collect();
        for host in hosts {
            let by_method = table.by_method(&host)?;
            table.hosts.insert(host, by_method);
        }
        Ok(table)
    }

    fn by_method(&self, host: &str) -> Result<PathsByMethod, InvalidSettings> {
        let of_host: Vec<&Arc<Route>> = self.routes.iter().filter(|route| host_of(&route.settings) == host).collect();
        let mut methods: BTreeSet<String> = BTreeSet::from([String::new()]);
        methods.extend(of_host.iter().flat_map(|route| route.settings.methods.iter().flatten().cloned()));
        let mut by_method = PathsByMethod::new();
        for method in methods {
            let mut paths = matchit::Router::new();
            // A route that names the method takes precedence over one for all methods.
            let names =
                |route: &&&Arc<Route>| route.settings.methods.as_ref().is_some_and(|names| names.contains(&method));
            let any = |route: &&&Arc<Route>| route.settings.methods.is_none();
            let mut taken = BTreeSet::new();
            let mut short = Vec::new();
            for route in of_host.iter().filter(names).chain(of_host.iter().filter(any)) {
                let is_any = route.settings.methods.is_none();
                if is_any && taken.contains(&(route.settings.path.as_str(), false)) {
                    continue;
                }
                let why = |error: matchit::InsertError| {
                    let number = route.index.saturating_add(1);
                    InvalidSettings(format!(
                        "route {number} ({}) matches the same requests as another: {error}",
                        route.settings.path
                    ))
                };
                if !is_path(&route.settings.path) {
                    return Err(InvalidSettings(format!(
                        "route {:?} is not a path: begin it with /",
                        route.settings.path
                    )));
                }
                paths.insert(route.settings.path.clone(), route.index).map_err(why)?;
                taken.insert((route.settings.path.as_str(), is_any));
                short.extend(route.settings.path.find("{*").map(|end| (route.settings.path.get(..end), route.index)));
            }
            for (path, number) in short {
                // `{*name}` also matches an empty rest, unless another route has exactly that path.
                let _taken = path.map(|path| paths.insert(path, number));
            }
            by_method.insert(method, paths);
        }
        Ok(by_method)
    }

    /// Returns the route of a request, if there is one.
    pub(super) fn find(&self, host: &str, method: &Method, uri: &Uri) -> Option<&Arc<Route>> {
        let name = host_name(host);
        let hosts = [self.hosts.get(&name), self.hosts.get("")];
        let number = hosts.into_iter().flatten().find_map(|by_method| {
            let paths = by_method.get(method.as_str()).or_else(|| by_method.get(""))?;
            paths.at(uri.path()).ok().map(|found| *found.value)
        })?;
        self.routes.get(number)
    }

    /// Returns the names of the routes, with their upstreams.
    pub(super) fn upstreams(&self) -> Vec<(String, Vec<String>)> {
        self.routes.iter().map(|route| (route.name.clone(), route.settings.upstream.clone())).collect()
    }

    /// Returns all routes.
    pub(super) fn routes(&self) -> &[Arc<Route>] {
        &self.routes
    }
}

fn host_of(route_settings: &RouteSettings) -> String {
    route_settings.host.as_deref().map(host_name).unwrap_or_default()
}

/// Normalizes a host: removes the port and the trailing dot of an absolute name, and converts it to lower case.
fn host_name(host: &str) -> String {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: Monotonic = Monotonic::at(Duration::ZERO);

    /// Builds a table of routes, given as host, methods and path.
    fn table(routes: &[(&str, &str, &str)]) -> Result<RouteTable, InvalidSettings> {
        let route = |(host, methods, path): &(&str, &str, &str)| RouteSettings {
            host: (!host.is_empty()).then(|| (*host).to_owned()),
            methods: (!methods.is_empty()).then(|| methods.split(' ').map(str::to_owned).collect()),
            ..RouteSettings::new(path, vec!["http://127.0.0.1:1".to_owned()])
        };
        let settings = Settings { route: routes.iter().map(route).collect(), ..Settings::default() };
        RouteTable::new(&settings, None, NOW)
    }

    #[test]
    fn the_most_specific_route_is_taken() {
        let table = table(&[
            ("", "", "/{*rest}"),
            ("", "", "/v1/accounts/{id}/charges"),
            ("", "POST", "/v1/{*rest}"),
            ("", "POST PUT", "/v1/accounts/{id}/charges"),
            ("shop.example", "", "/v1/accounts/{id}/charges"),
            ("shop.example", "GET", "/only"),
        ])
        .expect("valid table");
        let found = |host: &str, method: &str, path: &str| {
            let (method, uri) = (method.parse().expect("valid method"), path.parse().expect("valid path"));
            table.find(host, &method, &uri).map(|route| route.index)
        };
        for (host, method, path, expected) in [
            ("a", "POST", "/v1/accounts/7/charges?x=1", Some(3)),
            ("a", "GET", "/v1/accounts/7/charges", Some(1)),
            ("a", "POST", "/v1/other", Some(2)),
            ("a", "POST", "/v1/", Some(2)),
            ("a", "DELETE", "/v1/other", Some(0)),
            ("a", "GET", "/", Some(0)),
            ("Shop.Example:8080", "POST", "/v1/accounts/7/charges", Some(4)),
            ("SHOP.example.", "POST", "/v1/accounts/7/charges", Some(4)),
            ("shop.example.:80", "POST", "/v1/accounts/7/charges", Some(4)),
            ("shop.example..", "POST", "/v1/accounts/7/charges", Some(3)),
            ("shop.example", "GET", "/only", Some(5)),
            ("shop.example", "POST", "/only", Some(0)),
            ("[::1]:80", "GET", "/a/b", Some(0)),
        ] {
            assert_eq!(found(host, method, path), expected, "{host} {method} {path}");
        }
    }

    #[test]
    fn nothing_fits() {
        let table = table(&[("", "POST", "/a")]).expect("valid table");
        assert!(table.find("h", &Method::POST, &Uri::from_static("/b")).is_none());
        assert!(table.find("h", &Method::GET, &Uri::from_static("/a")).is_none());
    }

    #[test]
    fn ambiguous_routes_are_refused() {
        for routes in [
            &[("", "", "/a"), ("", "", "/a")][..],
            &[("", "POST", "/{a}"), ("", "POST", "/{b}")],
            &[("", "", "a")],
            &[("", "", "/{")],
            &[],
        ] {
            assert!(table(routes).is_err(), "{routes:?}");
        }
    }

    #[test]
    fn an_endpoint_is_named_by_its_setting_its_route_or_its_path() {
        let route = |route_settings: RouteSettings| {
            let settings = Settings { route: vec![route_settings], ..Settings::default() };
            let table = RouteTable::new(&settings, None, NOW).expect("valid table");
            table.routes()[0].endpoint(&Method::POST, "/v1/7")
        };
        let plain = || RouteSettings::new("/v1/{name}", vec!["http://127.0.0.1:1".to_owned()]);
        assert_eq!(route(plain()), "POST /v1/{name}");
        assert_eq!(route(RouteSettings { endpoint_by_path: true, ..plain() }), "POST /v1/{id}");
        assert_eq!(route(RouteSettings { endpoint: Some("charges".to_owned()), ..plain() }), "charges");
        let of_host = || RouteSettings { host: Some("pay.example.com".to_owned()), ..plain() };
        assert_eq!(route(of_host()), "POST pay.example.com/v1/{name}");
        assert_eq!(route(RouteSettings { endpoint_by_path: true, ..of_host() }), "POST pay.example.com/v1/{id}");
    }

    #[test]
    fn what_would_not_work_is_refused_with_its_route() {
        let wrong = |change: fn(&mut RouteSettings)| {
            let mut route_settings = RouteSettings::new("/a", vec!["http://127.0.0.1:1".to_owned()]);
            change(&mut route_settings);
            let settings = Settings { route: vec![route_settings], ..Settings::default() };
            RouteTable::new(&settings, None, NOW).err().map(|wrong| wrong.to_string()).unwrap_or_default()
        };
        assert_eq!(wrong(|_| {}), "");
        for (message, part) in [
            (wrong(|route| route.upstream.clear()), "has no upstream"),
            (wrong(|route| route.retry.attempts = 0), "attempts of at least 1"),
            (wrong(|route| route.retry.budget_ratio = f64::NAN), "rates of at least 0"),
            (wrong(|route| route.upstream_timeout = crate::base::time::Span::from_ms(2_000)), "connect_timeout is 2s"),
            (wrong(|route| route.health_path = Some("x".to_owned())), "health_path"),
            (wrong(|route| route.max_in_flight = 0), "max_in_flight"),
            (wrong(|route| route.statuses = Some(vec!["1xx".to_owned()])), "1xx"),
        ] {
            assert!(message.starts_with("route 1 (/a) ") && message.contains(part), "{message}");
        }
    }

    #[test]
    fn an_upstream_gets_as_many_requests_as_it_may() {
        let settings = Settings::catch_all(vec!["http://127.0.0.1:1".to_owned()]);
        let mut settings = settings;
        settings.route[0].max_in_flight = 2;
        let table = RouteTable::new(&settings, None, NOW).expect("valid table");
        let route = &table.routes()[0];
        let places = [route.try_enter(), route.try_enter()];
        assert!(places.iter().all(Option::is_some) && route.try_enter().is_none() && route.in_flight() == 2);
        drop(places);
        assert!(route.try_enter().is_some() && route.in_flight() == 0);
    }
}
