//! The forms without a controller, whose owner runs a command.

use super::{Form, Owner, Settings, advised};

pub struct Manifests;

impl Form for Manifests {
    const DEPLOYER: &'static str = "-";

    fn deploy(&self, owner: &Owner<'_>, settings: Settings<'_>) {
        owner.lab.cluster.apply("---\n{apiVersion: v1, kind: Namespace, metadata: {name: blog}}");
        owner.write("site.yaml", &settings.manifests());
        owner.lab.program("kubectl", "apply -n blog -f site.yaml").unwrap();
    }

    fn delete(&self, owner: &Owner<'_>) {
        owner.lab.program("kubectl", "delete -n blog -f site.yaml").unwrap();
    }
}

pub struct Compose;

impl Form for Compose {
    const DEPLOYER: &'static str = "Compose";

    fn deploy(&self, owner: &Owner<'_>, settings: Settings<'_>) {
        owner.write("compose.yaml", &settings.fill_in(include_str!("compose.yaml")));
        if settings.theme == super::BAD.theme {
            let failure = owner.isopod("compose up --wait-timeout 30s").unwrap_err();
            assert!(
                failure.contains("blog: Fails with 500")
                    && failure.contains("isopod undo -n blog blog --change "),
                "{failure}"
            );
        } else {
            assert!(owner.isopod("compose up").unwrap().contains("blog: Answers"));
        }
    }

    fn delete(&self, owner: &Owner<'_>) {
        owner.isopod("compose down --volumes").unwrap();
    }
}

pub struct Helm;

impl Form for Helm {
    const DEPLOYER: &'static str = "Helm";
    const UPDATE_ADVICE: Option<&'static str> = Some("helm upgrade");

    fn deploy(&self, owner: &Owner<'_>, Settings { image, theme }: Settings<'_>) {
        let template = Settings { image: "{{ .Values.image }}", theme: "{{ .Values.theme }}" }.manifests();
        owner.write("chart/Chart.yaml", "{apiVersion: v2, name: site, version: 1.0.0}");
        owner.write("chart/templates/site.yaml", &template);

        let upgrade = format!(
            "upgrade --install --create-namespace -n blog blog ./chart --set image={image},theme={theme}"
        );
        owner.lab.program("helm", &upgrade).unwrap();
    }

    fn undo(&self, owner: &Owner<'_>) {
        let refusal = owner.isopod("undo blog --yes").unwrap_err();
        owner.lab.program("helm", advised(&refusal, "run: helm ")).unwrap();
    }

    fn delete(&self, owner: &Owner<'_>) {
        owner.lab.program("helm", "uninstall -n blog blog").unwrap();
    }
}
