// Shortens names for narrow places. Any two stay different, so the style sheet must not cut them further.

function commonLength(one, other) {
  let same = 0;
  while (same < one.length && one[same] === other[same]) same++;
  return same;
}

/** A name without its middle if it is too long. Names often differ at their end. */
function cut(name, length) {
  const end = Math.floor((length - 1) / 2);
  return name.length > length ? `${name.slice(0, length - 1 - end)}…${name.slice(-end)}` : name;
}

/** The part of a name around the index `at`. */
function around(name, at, length) {
  const start = Math.max(at - Math.floor(length / 2), 0);
  const rest = start ? `…${name.slice(start)}` : name;
  return rest.length > length ? `${rest.slice(0, length - 1)}…` : rest;
}

/** Names of about `length`: without their middle, or else where they differ from their like, or else numbered. */
export function shortNames(names, length) {
  const alike = Map.groupBy(names, (name) => cut(name, length));
  const parts = names.map((name) => {
    const others = alike.get(cut(name, length)).filter((other) => other !== name);
    if (!others.length) return cut(name, length);
    return around(name, Math.max(...others.map((other) => commonLength(name, other))), length);
  });
  const equal = Map.groupBy(parts.keys(), (n) => parts[n]);
  return parts.map((part, n) => (equal.get(part).length > 1 ? `${part} #${equal.get(part).indexOf(n) + 1}` : part));
}

/** As `shortNames`, for nodes. These first lose their common domain, and long ones the start that all share. */
export function nodeLabels(names, length) {
  if (names.length < 2) return shortNames(names, length);
  const ends = [...names[0].matchAll(/\./g)].map(({ index }) => names[0].slice(index));
  const domain = ends.find((end) => names.every((name) => name.endsWith(end))) ?? "";
  const hosts = names.map((name) => name.slice(0, name.length - domain.length));
  const same = Math.min(...hosts.map((host) => commonLength(host, hosts[0])));
  const start = hosts[0].slice(0, same).search(/[^-_.]*$/);
  const rest = (host) => (host.length > length && start > 0 ? `…${host.slice(start)}` : host);
  return shortNames(hosts.map(rest), length);
}
