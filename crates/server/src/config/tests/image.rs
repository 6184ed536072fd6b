//! The data directory with the environment variables of the container image.

use super::*;

/// Loads a configuration with the `ENV` line of the Dockerfile, in which `home` replaces `/var/lib/rabbitmq`.
fn in_image(home: &Path, main: &str, variables: &[(&'static str, &str)]) -> Loaded {
    let dockerfile = include_str!("../../../../../deploy/Dockerfile");
    let words = dockerfile.lines().filter_map(|line| line.strip_prefix("ENV ")).flat_map(str::split_whitespace);
    let of_image: Vec<_> = words
        .map(|word| word.split_once('=').expect("NAME=VALUE"))
        .map(|(name, value)| (name, value.replace("/var/lib/rabbitmq", home.to_str().expect("UTF-8"))))
        .collect();
    let all: Vec<_> = of_image.iter().map(|(name, value)| (*name, value.as_str())).chain(variables.to_vec()).collect();
    load(&args_for(&directory(main, &[])), &Environment::of(&all)).expect("valid")
}

#[test]
fn new_data_is_on_the_volume_of_the_cluster_operator_or_of_a_chart() {
    let home = tempfile::tempdir().unwrap();
    let data_dir = |main, variables| in_image(home.path(), main, variables).config.data_dir;
    assert_eq!(data_dir("", &[]), home.path().join("mnesia/warrenmq"));
    assert_eq!(data_dir("", &[("RABBITMQ_MNESIA_DIR", "/volume/node")]), Path::new("/volume/node/warrenmq"));
    assert_eq!(data_dir("data_dir = /configured\n", &[]), Path::new("/configured"));
}

#[test]
fn the_data_directory_of_an_earlier_image_stays_in_use() {
    let home = tempfile::tempdir().unwrap();
    let legacy = home.path().join("warrenmq");
    fs::create_dir(&legacy).unwrap();
    // Earlier images also overrode these two settings.
    let loaded = in_image(home.path(), "data_dir = /configured\n", &[("RABBITMQ_MNESIA_DIR", "/volume/node")]);
    assert_eq!((loaded.config.data_dir, loaded.warnings), (legacy.clone(), Vec::new()));
    assert_eq!(in_image(home.path(), "", &[("WARRENMQ_DATA_DIR", "/chosen")]).config.data_dir, Path::new("/chosen"));

    fs::create_dir_all(home.path().join("mnesia/warrenmq")).unwrap();
    let loaded = in_image(home.path(), "", &[]);
    assert!(texts(&loaded).concat().contains("also exists"), "{:?}", loaded.warnings);
    assert_eq!(loaded.config.data_dir, legacy);
}
