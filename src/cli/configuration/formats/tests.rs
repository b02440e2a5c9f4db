use lograft_client::v1;

use super::*;

/// Renders keys below `app/`, each given with its value and type. A refusal becomes its key and reason.
fn render(format: FileFormat, keeps_case: bool, keys: &[(&str, &str, &str)]) -> String {
    let entry = |&(key, value, value_type): &(&str, &str, &str)| {
        let key = format!("app/{key}");
        Entry::from(v1::KeyValue {
            key,
            value: value.to_owned(),
            r#type: value_type.to_owned(),
            ..Default::default()
        })
    };
    let entries: Vec<_> = keys.iter().map(entry).collect();
    let layout =
        Layout { format, indexes_lists: false, naming: Naming { prefix: String::new(), keeps_case } };
    let rendered = layout.render(b"app/", &entries.iter().collect::<Vec<_>>(), &[]);
    rendered.unwrap_or_else(|Refusal { key, why }| format!("{}: {why}", key.escape_ascii()))
}

#[test]
fn each_key_has_one_variable() {
    for (key, name) in [
        ("limit", "LIMIT"),
        ("db/host", "DB_HOST"),
        ("db/maxConns", "DB_MAXCONNS"),
        ("log-level", "LOG_LEVEL"),
        ("spring.origins[0].url", "SPRING_ORIGINS_0_URL"),
    ] {
        assert_eq!(render(FileFormat::Env, false, &[(key, "x", "")]), format!("{name}=x\n"));
    }
    for (keys, why) in [
        (&[("db/host", "", ""), ("db_host", "", "")][..], "is the variable DB_HOST too"),
        (&[("2fa", "", "")], "begin with a digit"),
        (&[("größe", "", "")], "not a variable name"),
        (&[("", "", "")], "not a variable name"),
    ] {
        assert!(render(FileFormat::Env, false, keys).contains(why), "{keys:?}");
    }
}

#[test]
fn an_env_file_records_its_prefix_only_if_an_import_restores_the_keys() {
    assert_eq!(render(FileFormat::Env, true, &[("port", "1", "")]), "# lograft prefix: \"app/\"\nport=1\n");
    assert_eq!(
        render(FileFormat::Env, true, &[("db/host", "a", ""), ("port", "1", "")]),
        "DB_HOST=a\nport=1\n"
    );
}

#[test]
fn properties_are_ascii_and_have_springs_names() {
    let keys = [
        ("a b:c", " x=\\\n\té😀 ", "text"),
        ("db/port", "0xFF", "number"),
        ("none", "", "null"),
        ("servers", r#"[{"url":"a","weight":1.10},[],"null"]"#, "json"),
        ("untyped", "[1]", ""),
    ];
    let expected = r"a\ b\:c=\ x=\\\n\u0009\u00E9\uD83D\uDE00 
db.port=0xFF
none=
servers[0].url=a
servers[0].weight=1.10
servers[1]=
servers[2]=null
untyped=[1]
";
    assert_eq!(render(FileFormat::Properties, false, &keys), expected);
    assert!(
        render(FileFormat::Properties, false, &[("a.b", "", ""), ("a/b", "", "")])
            .contains("the same property")
    );
}

#[test]
fn toml_keeps_each_type_or_refuses_the_key() {
    let keys = [
        ("db/debug", "True", "boolean"),
        ("db/mask", "0xFF", "number"),
        ("labels", "{}", "json"),
        ("limit", "-.inf", "number"),
        ("plain", "8080", ""),
        ("port", "8080", "text"),
        ("ratio", "1e3", "number"),
        ("servers", r#"[{"a.b":"1","on":false}]"#, "json"),
    ];
    let expected = r#"db = { debug = true, mask = 255 }
        labels = {}
        limit = -inf
        plain = 8080
        port = "8080"
        ratio = 1000.0
        servers = [{ "a.b" = "1", on = false }]"#;
    let table = |text: &str| text.parse::<::toml::Table>().unwrap();
    assert_eq!(table(&render(FileFormat::Toml, false, &keys)), table(expected));

    assert!(render(FileFormat::Toml, false, &[("a/b", "", "null")]).starts_with("app/a/b: TOML has no null"));
    assert!(render(FileFormat::Toml, false, &[("ids", "[9223372036854775808]", "json")]).contains("64 bits"));
}

#[test]
fn a_files_name_shows_its_format() {
    for (name, format) in [
        ("conf.d/App.JSON", Some(FileFormat::NestedJson)),
        ("app.yml", Some(FileFormat::Yaml)),
        (".env.local", Some(FileFormat::Env)),
        ("app.env.toml", Some(FileFormat::Toml)),
        ("a.yaml/settings", None),
        ("app.ini", None),
    ] {
        assert_eq!(FileFormat::of_file(Path::new(name)), format, "{name}");
    }
}
