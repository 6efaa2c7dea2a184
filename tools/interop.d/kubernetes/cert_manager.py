"""Emulates cert-manager: OpenSSL issues exactly what each Certificate object asks for."""

import base64

from control_plane import run

API = "/apis/cert-manager.io/v1"
EXTENDED_USAGES = {"client auth": "clientAuth", "server auth": "serverAuth"}


def issue(api, namespace, directory, renew=False):
    """Creates the missing Secrets. `renew` replaces those of all certificates but the CA's."""
    directory.mkdir(exist_ok=True)
    issuers = api.items(f"{API}/namespaces/{namespace}/issuers")
    specs = [it["spec"] for it in api.items(f"{API}/namespaces/{namespace}/certificates").values()]
    for spec in sorted(specs, key=lambda it: not it.get("isCA")):
        name = spec["secretName"]
        certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
        exists = certificate.exists()
        if exists and (spec.get("isCA") or not renew):
            continue
        ca = issuers[namespace, spec["issuerRef"]["name"]]["spec"].get("ca", {"secretName": name})["secretName"]
        options = ["-addext", f"basicConstraints=critical,CA:{str(spec.get('isCA', False)).upper()}"]
        if ca == name:
            # As in cert-manager. Python 3.13 refuses a CA without this extension.
            options += ["-addext", "keyUsage=critical,keyCertSign"]
        else:
            names = [f"URI:{it}" for it in spec.get("uris", [])] + [f"DNS:{it}" for it in spec["dnsNames"]]
            usages = [EXTENDED_USAGES[it] for it in spec["usages"] if it in EXTENDED_USAGES]
            options += ["-CA", directory / f"{ca}.crt", "-CAkey", directory / f"{ca}.key"]
            options += ["-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"]
        run(
            "openssl", "req", "-x509", "-config", "/dev/null", "-newkey", "ec", "-nodes",
            "-pkeyopt", f"ec_paramgen_curve:P-{spec['privateKey']['size']}", "-subj", f"/CN={spec['commonName']}",
            "-days", int(spec["duration"].removesuffix("h")) // 24, "-keyout", key, "-out", certificate, *options,
        )
        files = {"tls.crt": certificate, "tls.key": key, "ca.crt": directory / f"{ca}.crt"}
        data = {it: base64.b64encode(path.read_bytes()).decode() for it, path in files.items()}
        path = f"/api/v1/namespaces/{namespace}/secrets"
        method, path = ("PUT", f"{path}/{name}") if exists else ("POST", path)
        api.call(method, path, {"metadata": {"name": name}, "type": "kubernetes.io/tls", "data": data})
