// Draws the daemon's snapshot. All text enters the page as text nodes, so no name can become markup.

import { age, element, follow, short, size, utc } from "./parts.js";

const REFRESH_MS = 2000;
const SLOW_MS = 100;
const WORK_ROWS = 8;
const QUOTA_ROWS = 5;
const VOLUME_ROWS = 20;
const MOUNT_ROWS = 30;
const NAMES_MAX = 3;
const QUOTA_WARNING = 0.9;
// A cell with more letters may wrap.
const SHORT_CELL = 24;
// A taller table would leave a gap below its neighbour.
const PAIR_HEIGHT_PX = 480;
const VOLUMES_FS = "pulsar.volumes";
const CAUSES = {
  tokens: "Nodes wait for each other. Give each node its own files and directories if you can.",
  disks: "The disks of this node are slow or busy.",
  network: "The network is slow or busy.",
  mirrors: "The copies answer slowly. Check the network, and the pages of the other nodes.",
};

const paragraph = (children) => element("p", children);
const state = (level, text) => element("span", text, { className: `state ${level}` });
const dim = (children) => element("span", children, { className: "dim" });
const bar = (value, max, text, className = "") => [element("progress", [], { value, max: max || 1, ariaLabel: text, className }), text];
const space = (used, all) => bar(used, all, `${size(used)} of ${size(all)}`, used > QUOTA_WARNING * all ? "warning" : "");
// A line may end after a hyphen, but not at a word joiner.
const unbroken = (text) => text.replaceAll("-", "-\u2060");
const sum = (items, key) => items.reduce((total, item) => total + item[key], 0);
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const withCommands = (text) => text.split(/\B'(.+?)'\B/).map((part, i) => (i % 2 ? element("code", part) : part));

// Omits the columns that are empty in all rows.
function table(heads, rows) {
  const cell = (children, column) => {
    const made = element("td", children === "" ? [] : children);
    made.dataset.head = heads[column];
    if (made.textContent.length > SHORT_CELL) made.className = "long";
    return made;
  };
  const isUsed = heads.map((_, column) => rows.some((cells) => cells[column] !== ""));
  const row = (cells) => element("tr", cells.filter((_, column) => isUsed[column]));
  const all = [heads.map((head) => element("th", head)), ...rows.map((cells) => cells.map(cell))];
  return rows.length ? [element("table", all.map(row))] : [];
}

// No width suits all names and fonts, so the page measures each table. A large one gets the full width, and then becomes a list.
function fit() {
  const parts = [...document.querySelectorAll("section:not(#charts) > div")];
  const tops = parts.map((part) => part.scrollTop);
  const { scrollX, scrollY } = window;
  const isCut = (part) => part.scrollWidth > part.clientWidth;
  document.querySelectorAll(".apart, .stacked").forEach((marked) => marked.classList.remove("apart", "stacked"));
  parts.filter((part) => isCut(part) || part.clientHeight > PAIR_HEIGHT_PX).forEach((part) => part.closest(".pair")?.classList.add("apart"));
  parts.filter(isCut).forEach((part) => part.classList.add("stacked"));
  // The page was shorter for a moment, which may have moved the reader.
  parts.forEach((part, i) => part.scrollTop !== tops[i] && (part.scrollTop = tops[i]));
  if (window.scrollY !== scrollY) scrollTo(scrollX, scrollY);
}

function servicesAnswer(services) {
  const down = services.filter((service) => !isUnwanted(service) && !["running", "done"].includes(service.state));
  if (!down.length) return { level: "ok", text: services.some(isUnwanted) ? "all that should" : "yes" };
  const level = down.every(({ state }) => state === "starting") ? "warning" : "bad";
  const named = down.slice(0, NAMES_MAX).map(({ name, state }) => `${name} is ${state}`);
  return { level, text: `no: ${named.join(", ")}${down.length > NAMES_MAX ? `, and ${down.length - NAMES_MAX} more` : ""}` };
}

function answers(status) {
  const card = (question, answer) => {
    const { level } = answer;
    const [, word, reason] = capital(answer.text).match(/^([^,:]*)(.*)$/s);
    return element("div", [element("h2", question), state(level, word), reason], { className: `card ${level}` });
  };
  return [
    card("Is the data safe?", status.data_safe),
    card("Can a node be lost now?", status.can_lose_node),
    card("Are writes accepted?", status.writes_accepted),
    ...Object.entries(status.can_lose_domain).map(([key, answer]) => card(`Can a ${key} be lost now?`, answer)),
    ...(status.can_heal_node ? [card("Could it heal a lost node?", status.can_heal_node)] : []),
    ...(status.services.length ? [card("Do the services run?", servicesAnswer(status.services))] : []),
  ];
}

const drive = ({ drive: { model, serial } }) => [model, serial && `serial ${serial}`].filter(Boolean).join(", ");
const hasErrors = ({ errors }) => errors && Object.values(errors).some(Boolean);

function problems(status) {
  const worn = status.disks.filter((disk) => disk.state === "ok" && hasErrors(disk)).map((disk) => ({
    level: "warning",
    what: `disk d${disk.id} on node ${disk.node} has had errors${drive(disk) && ` (${drive(disk)})`}`,
    action: "run 'pulsar scrub start'; if the numbers keep growing, replace the disk",
  }));
  const all = [...status.problems, ...worn];
  // People copy a name into commands, so it keeps its case at the start of a sentence.
  const names = new Set([...status.nodes, ...status.filesystems, ...status.services].map(({ name }) => name));
  const isName = (word) => names.has(word) || /^d\d+$/.test(word);
  const sentence = (text) => (isName(text.split(/[ ,:@']/)[0]) ? text : capital(text));
  const steps = (problem) => problem.action.split("; ").map((step) => paragraph(withCommands(`${sentence(step)}.`)));
  const notes = status.notes.map((note) =>
    element("div", [paragraph(`Note: ${note.what}.`), ...steps(note)], { className: "unknown" }));
  if (!all.length) return [paragraph("Nothing. No node or disk needs your attention."), ...notes];
  return all.map((problem) =>
    element("div", [paragraph(state(problem.level, sentence(problem.what))), ...steps(problem)], { className: problem.level })).concat(notes);
}

function progress(status, tasks) {
  const share = (done, all) => bar(done, all, `${Math.floor((100 * done) / (all || 1))} %`);
  const resyncs = status.disks.flatMap((disk) => {
    const running = status.resync.filter((copy) => copy.disk === disk.id);
    if (!running.length) return [];
    const left = status.mirrors.filter((mirror) => running.some((copy) => copy.mirror === mirror.id));
    const bytes = sum(left, "size_bytes") - sum(running, "scanned_bytes");
    const details = `${size(bytes)} left to compare, copies ${size(sum(running, "rate_bytes_s"))}/s`;
    return [[`Resync of d${disk.id} on ${disk.node}`, share(disk.used_bytes - bytes, disk.used_bytes), details]];
  });
  const others = tasks.filter((task) => task.state === "running").map(({ task, done, total, found, repaired }) =>
    [task === "gc" ? "Garbage collection" : capital(task), share(done, total), `${found} found, ${repaired} repaired`]);
  return table(["Task", "Done", "Details"], [...resyncs, ...others]);
}

const plans = ({ leaving, drain }) => (leaving ? ", leaving" : drain ? `, ${drain}` : "");

function nodeRow({ name, addr, up, leader, voter, ...node }, { current, nodes }) {
  const labels = Object.entries(node.labels).map((pair) => pair.join("=")).join(" ");
  const since = node.down_since_s ? ` since ${unbroken(utc(1000 * node.down_since_s))} UTC${node.down_earlier ? " or earlier" : ""}` : "";
  const text = (up ? "up" : "down") + since + plans(node) + (node.standby ? ", standby" : "");
  const isAmbiguous = nodes.some(({ version, commit }) => version === node.version && commit !== node.commit);
  const version = isAmbiguous ? `${node.version} (${node.commit})` : (node.version ?? dim("unknown"));
  return [name, state(levelOf(up, current), text), addr, leader ? "leader" : voter ? "voter" : "", version, labels];
}

function diskRow(disk, current) {
  const counts = Object.entries(disk.errors ?? {}).map(([kind, count]) => `${count} ${kind}`);
  const errors = hasErrors(disk) ? state("warning", counts.join(", ")) : dim(disk.errors ? "none" : "unknown");
  const health = state(levelOf(disk.state === "ok", current), disk.state + plans(disk));
  const devices = [disk.path ?? dim("unknown"), disk.drive.model ?? "", disk.drive.serial ?? "", disk.front ?? disk.ssd?.path ?? ""];
  return [`d${disk.id}`, disk.node, disk.class ?? "", health, errors, scrubbed(disk), space(disk.used_bytes, disk.size_bytes), ...devices];
}

function scrubbed({ scrub_age_s, scrub_overdue, scrub_paused, errors }) {
  if (!errors) return dim("unknown");
  const text = (scrub_age_s === null ? "never" : `${age(scrub_age_s)} ago`) + (scrub_paused ? ", paused" : "");
  return scrub_overdue ? state("warning", text) : text;
}

// Most clusters mount a file system in the same place on all nodes, so these mounts share a row.
function mountTable(mounts, { current, nodes }) {
  const places = new Map();
  for (const { fs, dir, node } of mounts) {
    const key = JSON.stringify([fs, dir]);
    places.set(key, [fs, dir, [...(places.get(key)?.[2] ?? []), node]]);
  }
  const rows = [...places.keys()].sort().map((key) => places.get(key)).map(([fs, dir, names]) => [fs, dir, names.sort().join(", ")]);
  const hints = [
    !rows.length && "No file system is mounted.",
    rows.length > MOUNT_ROWS && `These are ${MOUNT_ROWS} of ${rows.length} mount points.`,
    !current && nodes.length > 1 && "This node is outside the majority, so it knows only its own mounts.",
  ];
  return [...table(["File system", "Mount point", "Nodes"], rows.slice(0, MOUNT_ROWS)), ...hints.filter(Boolean).map((hint) => paragraph(dim(hint)))];
}

function ssds(disks) {
  const sharing = ({ node, ssd }) => disks.filter((disk) => disk.node === node && disk.ssd?.path === ssd.path);
  // Fronts do not grow with use, so a full SSD gets no warning.
  const taken = ({ used_bytes, size_bytes }) => bar(used_bytes, size_bytes, `${size(used_bytes)} of ${size(size_bytes)}`);
  const row = ({ node, ssd }) =>
    [ssd.path, node, sharing({ node, ssd }).map(({ id }) => `d${id}`).join(", "), taken(ssd), ssd.drive.model ?? "", ssd.drive.serial ?? ""];
  return table(["SSD", "Node", "Fronts of", "In use", "Model", "Serial"], disks.filter((disk) => disk.ssd && sharing(disk)[0] === disk).map(row));
}

// One class alone would only repeat the total.
function spaceByClass({ classes, disks, raw_bytes, raw_free_bytes }) {
  const row = (name, count, used, all, heals) => [name, count, space(used, all), size(all - used), heals ? state(heals.level, heals.text) : ""];
  const parts = classes.map((part) => row(part.class, part.disks, part.used_bytes, part.size_bytes, part.can_heal_node));
  const total = row("all", disks.length, raw_bytes - raw_free_bytes, raw_bytes);
  return table(["Class", "Disks", "Allocated", "Unallocated", "Could heal"], [...(parts.length > 1 ? parts : []), total]);
}

const choice = (fs) => [fs.class, fs.structures && `metadata on ${fs.structures}`].filter(Boolean).join(", ");

// A node that is cut off knows only an old state.
const levelOf = (good, current) => (!current ? "unknown" : good ? "ok" : "bad");
const copies = (fs) => (fs.spread ? `${fs.copies}, spread by ${fs.spread}` : fs.copies);
function snapshots({ count, age_s, schedule, paused_schedule, scopes, scoped_schedules }) {
  const keeps = (plan) => `keeps ${["hourly", "daily", "weekly", "monthly"].filter((period) => plan[period]).map((period) => `${plan[period]} ${period}`).join(", ")}`;
  const whole = scopes.reduce((rest, scope) => rest - scope.count, count);
  const plan = schedule ? keeps(schedule) : paused_schedule && "its schedule is paused";
  const scoped = count > whole && `${count - whole} of single directories, the newest ${age(Math.min(...scopes.map((scope) => scope.age_s)))} old`;
  const paused = scoped_schedules.filter((own) => own.is_paused).length;
  const plans = scoped_schedules.length && dim(`schedules for directories: ${scoped_schedules.length}${paused ? `, paused: ${paused}` : ""}`);
  const lines = [!count && dim("none"), whole && `${whole}, the newest ${age(age_s)} old`, plan && dim(plan), scoped, plans];
  return lines.filter(Boolean).map(paragraph);
}
function sites({ replicas, role, received_s }) {
  const roles = {
    replica: `a read-only replica, ${received_s === null ? "nothing received yet" : `last received ${age(received_s)} ago`}`,
    promoting: state("warning", "its promotion has not ended"),
    promoted: "writable, and no longer a replica",
  };
  const copies = replicas.flatMap(({ target, lag_s, lacks, state: word }) => {
    const counts = Object.entries(lacks).filter(([, count]) => count).map(([kind, count]) => `${kind}: ${count}`).join(", ");
    const level = { new: "unknown", whole: "ok", failing: "bad" }[word] ?? "warning";
    return [[state(level, word), `${counts && ` (${counts})`}, ${age(lag_s)} behind`], dim(target)];
  });
  const lines = [...(role ? [roles[role]] : []), ...copies];
  return lines.length ? lines.map(paragraph) : dim("none");
}
const used = (fs) => (fs.used_bytes === null ? "unknown" : space(fs.used_bytes, fs.size_bytes));
const fsRow = (fs) => [fs.name, copies(fs), choice(fs), used(fs), snapshots(fs.snapshots), sites(fs.snapshots)];
const isUnwanted = (service) => service.state === "stopped" || service.awaits_promotion;
const serviceLevel = (text) => ({ running: "ok", done: "ok", starting: "warning" })[text] ?? "bad";
const serviceState = (service) => (isUnwanted(service) ? service.state : state(serviceLevel(service.state), service.state));
function serviceRow({ name, kind, node, seat, addresses, listen, partitions, members, checkpoint_at, starts, reason, ...service }) {
  const nodes = partitions ? [...new Set(partitions.map((part) => part.node).filter(Boolean))].join(" ") : (node ?? "");
  const checkpoint = checkpoint_at ? `checkpoint of ${utc(1000 * checkpoint_at)} UTC` : "";
  const roster = members?.map((member) => `${member.node ?? "no node"}: ${member.state}`).join(", ");
  const detail = reason || roster || (partitions ? space(sum(partitions, "bytes"), sum(partitions, "max_bytes")) : checkpoint);
  return [name, kind, serviceState(service), nodes, seat === name ? "" : seat, listen ?? addresses.join(" "), starts, detail];
}
const eventRow = (event) => [dim(utc(event.time_ms)), event.bad ? state("warning", event.text) : event.text];

const fullness = ({ used_bytes, limit_bytes, files, limit_files }) =>
  Math.max(limit_bytes ? used_bytes / limit_bytes : 0, limit_files ? files / limit_files : 0);

// The daemon sends only the names that the reader may see.
function quotaName({ subject, path }, owners) {
  if (subject === "root") return "/";
  if ("user" in subject) return `user ${owners?.users[subject.user] ?? subject.user}`;
  if ("group" in subject) return `group ${owners?.groups[subject.group] ?? subject.group}`;
  return path ?? "a directory (path hidden)";
}

function quotaRow(account) {
  const { fs, who, used_bytes, limit_bytes, files, limit_files } = account;
  const percent = `${Math.floor(100 * fullness(account))} %`;
  const full = fullness(account) > QUOTA_WARNING ? state("warning", percent) : percent;
  const bytes = limit_bytes ? `${size(used_bytes)} of ${size(limit_bytes)}` : size(used_bytes);
  return [[who, dim(` in ${fs}`)], full, bytes, limit_files ? `${files} of ${limit_files}` : `${files}`];
}

function fullest(quotas, owners) {
  // The volumes have their own table, but it does not show a lack of files.
  const isNews = (fs, account) => fs !== VOLUMES_FS || !account.subject.directory || account.files > QUOTA_WARNING * (account.limit_files ?? Infinity);
  return Object.entries(quotas).flatMap(([fs, all]) =>
    all.filter((account) => isNews(fs, account)).slice(0, QUOTA_ROWS).map((account) => ({ ...account, fs, who: quotaName(account, owners) })));
}

// The daemon sends single accounts only with the setting public_quotas.
function quotaTable(counts, accounts) {
  const warn = (number) => (number ? state("warning", `${number}`) : "0");
  const rows = counts.filter(({ limited }) => limited).map(({ fs, limited, almost_full, full }) => [fs, `${limited}`, warn(almost_full), warn(full)]);
  const fullest = table(["Fullest accounts", "Full", "Space", "Files"], accounts.map(quotaRow));
  const hint = paragraph(dim(withCommands("'pulsar quota list' shows the accounts.")));
  return rows.length ? [...table(["File system", "With a limit", "Above 90 %", "Full"], rows), ...fullest, hint] : [];
}

function volumes(all) {
  const part = ({ used_bytes, size_bytes }) => (size_bytes ? used_bytes / size_bytes : 0);
  const unlimited = (used) => (used === null ? dim("no quota") : [size(used), dim(", no limit")]);
  const row = ({ fs, name, used_bytes, size_bytes, nodes }) =>
    [fs === VOLUMES_FS ? name : `${fs}:${name}`, size_bytes ? space(used_bytes, size_bytes) : unlimited(used_bytes), nodes.join(", ") || dim("no node")];
  const rows = [...all].sort((a, b) => part(b) - part(a)).slice(0, VOLUME_ROWS).map(row);
  const hint = paragraph(dim(withCommands(`These are the fullest of ${all.length} volumes. 'pulsar volume list' shows all.`)));
  return [...table(["Volume", "Space", "In use on"], rows), ...(all.length > rows.length ? [hint] : [])];
}

function verdict(rows, seconds) {
  const slow = rows.filter((row) => (row.per_s ? row.p99_ms : row.at_once * seconds * 1000) >= SLOW_MS);
  const call = slow.find((row) => row.layer === "files");
  if (!call) return state("ok", `Nothing: 99 % of the calls of programs take less than ${SLOW_MS} ms.`);
  if (call.name === "lock") return [state("warning", "Programs wait for locks."), ...withCommands(" 'pulsar locks' names them.")];
  const cause = Object.keys(CAUSES).find((layer) => slow.some((row) => row.layer === layer));
  return [state("warning", `Programs wait for ${call.name}.`), " ", CAUSES[cause] ?? ""];
}

function work({ work, waits, seconds }) {
  const rows = [...work].sort((a, b) => b.at_once - a.at_once);
  const calls = rows.filter((row) => row.layer === "files");
  const moved = (name) => `${size(calls.find((row) => row.name === name)?.bytes_per_s ?? 0)}/s`;
  const times = (row) => [row.median_ms, row.p99_ms].map((ms) => (row.per_s ? `${short(ms)} ms` : "waits"));
  const cells = (row) => [`${row.layer}: ${row.name}`, short(row.per_s), ...times(row)];
  return [
    paragraph(calls.length ? verdict(rows, seconds) : "Nothing: the programs here are idle."),
    paragraph(`In the last ${short(seconds)} s, programs read ${moved("read")} and wrote ${moved("write")}.`),
    ...table(["Most time goes to", "Per second", "Median", "99 %"], rows.slice(0, WORK_ROWS).map(cells)),
    ...waits.map(({ node, held_by, per_s }) => paragraph(`${node} waits for ${held_by}, ${short(per_s)} times a second.`)),
  ];
}

function draw({ status, rates, tasks, mounts, events, quota_counts, quotas, owners }) {
  const accounts = fullest(quotas, owners);
  const title = status.cluster === "pulsar" ? "Pulsar cluster" : `Pulsar cluster ${status.cluster}`;
  document.title = `${status.problems.length ? `(${status.problems.length}) ` : ""}${title}`;
  const parts = {
    cluster: title,
    source: `as node ${status.node} saw it at ${utc(Date.now()).slice(11)} UTC`,
    answers: answers(status),
    problems: problems(status),
    progress: progress(status, tasks),
    services: table(["Service", "Kind", "State", "Node", "Group", "Addresses", "Starts", "Detail"], status.services.map(serviceRow)),
    nodes: table(["Node", "State", "Address", "Role", "Version", "Labels"], status.nodes.map((node) => nodeRow(node, status))),
    filesystems: table(["Name", "Copies", "Class", "Used", "Snapshots", "Other sites"], status.filesystems.map(fsRow)),
    space: spaceByClass(status),
    mounts: mountTable(mounts, status),
    volumes: volumes(status.volumes),
    quotas: quotaTable(quota_counts, accounts),
    disks: table(["Disk", "Node", "Class", "State", "Errors", "Last scrub", "Allocated", "Path", "Model", "Serial", "Front"],
      status.disks.map((disk) => diskRow(disk, status.current))),
    ssds: ssds(status.disks),
    work: work(rates),
    events: table(["Time (UTC)", "Event"], events.map(eventRow)),
  };
  for (const [id, children] of Object.entries(parts)) {
    const [shown, fresh] = [document.getElementById(id), element("div", children)];
    // An unchanged part stays, so that the reader can select and copy a command.
    if (shown.innerHTML !== fresh.innerHTML) shown.replaceChildren(...fresh.childNodes);
  }
  fit();
}

addEventListener("resize", fit);
follow("page.json", REFRESH_MS, (snapshot) => {
  document.getElementById("silent").hidden = Boolean(snapshot);
  if (snapshot) draw(snapshot);
  else document.title = "No answer · Pulsar";
});
