//! The metrics, `make` targets, chart values and gate settings of each release keep their names.

use super::continued::metrics_keep_their_names;
use super::{V0_3, V0_4, lines_since};
use clap::{Args, Command, FromArgMatches};
use flotilla_client::authority::Authority;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::free_address;
use flotilla_mq::GateArgs;
use std::collections::BTreeSet;

/// A file of the repository.
fn read(path: &str) -> String {
    std::fs::read_to_string(format!("../{path}")).expect(path)
}

/// Some metrics exist only with TLS, or with RocketMQ's port.
#[tokio::test]
async fn every_metric_is_exported() {
    let dir = tempfile::tempdir().unwrap();
    let node = Authority::create(dir.path()).unwrap().add_node("store", &["host"]).unwrap();
    let tls = format!("tls_dir = '{}'\ntls_mode = 'accept'", node.display());
    let settings = format!("{tls}\n[mq]\nrocketmq_addr = '{}'", free_address()).leak();
    let options = Options { stores: 1, regions: 1, settings, ..Options::separate() };
    let cluster = Cluster::start(options).await;
    cluster.kv(&["mq", "server"]);
    let servers = [cluster.store_address(0), cluster.placement_address()];
    V0_3.and_later().for_each(|version| metrics_keep_their_names(version, &servers));
}

#[test]
fn every_setting_of_a_gate_is_accepted() {
    for version in V0_3.and_later() {
        let file = format!("--gate-config={}", version.path("mqgate.toml").display());
        let words = ["mqgate", "--placement=127.0.0.1:1", "--addr=127.0.0.1:2", &file];
        let matches = GateArgs::augment_args(Command::new("mqgate")).try_get_matches_from(words);
        GateArgs::from_arg_matches(&matches.unwrap()).unwrap().reloadable().unwrap();
    }
}

/// The Makefile and the files that it includes.
fn makefiles() -> String {
    let makefile = read("Makefile");
    let included = makefile.lines().filter_map(|line| line.strip_prefix("include "));
    included.map(read).collect::<String>() + &makefile
}

#[test]
fn every_make_variable_is_documented() {
    let text = makefiles();
    for variable in lines_since(V0_4, "make_variables") {
        assert!(text.contains(&format!("## {variable}: ")), "{variable} is gone");
    }
}

#[test]
fn every_make_target_has_a_rule() {
    let text = makefiles();
    let rules = text.lines().filter(|line| line.starts_with(char::is_lowercase));
    let rules = rules.filter_map(|line| line.split_once(':'));
    let targets: BTreeSet<&str> = rules.flat_map(|(targets, _)| targets.split(' ')).collect();
    for target in lines_since(V0_3, "make_targets") {
        assert!(targets.contains(target.as_str()), "`make {target}` is gone");
    }
}

/// `make test-packages` also gives these values to Helm.
#[test]
fn every_value_of_the_chart_exists() {
    for version in V0_3.and_later() {
        let released = yaml_paths(&version.text("values.yaml"));
        assert!(released.contains("tls.keys.ca"), "{released:?}");
        let missing = &released - &yaml_paths(&read("packaging/helm/flotilla/values.yaml"));
        assert!(missing.is_empty(), "{version:?}: {missing:?}");
    }
}

/// The dotted path of each key in a YAML file that is indented by two spaces.
fn yaml_paths(text: &str) -> BTreeSet<String> {
    let (mut path, mut paths) = (Vec::new(), BTreeSet::new());
    for (indented, _) in text.lines().filter_map(|line| line.split_once(':')) {
        let key = indented.trim_start();
        if !key.starts_with('#') {
            path.truncate((indented.len() - key.len()) / 2);
            path.push(key);
            paths.insert(path.join("."));
        }
    }
    paths
}
