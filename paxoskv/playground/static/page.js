// The controls. All state is in the fragment of the URL; the server says what it leads to.

import { LANES, draw, highlight } from "./diagram.js";

const MOVE_MS = 900; // between two moves of automatic play
const READING_MS = 3000; // after a part of a lesson

const $ = (selector, parent = document) => parent.querySelector(selector);
const clone = (template) => $(template).content.firstElementChild.cloneNode(true);

let situation = new URLSearchParams(); // the last one that the server has accepted
let view = null; // what the server has made of it
let latest = 0; // the number of the latest request; earlier ones are out of date
let playing = false;
let timer = 0;

// --- going to a situation ------------------------------------------------------------------

/** Show a situation, or else say why not. `record` names the method that puts it in the URL. */
async function load(fragment, record) {
  const number = ++latest;
  clearTimeout(timer);
  document.body.ariaBusy = "true";
  let answer, problem;
  try {
    const response = await fetch("replay", { method: "POST", body: fragment });
    if (response.ok) answer = await response.json();
    else problem = await response.text();
  } catch {
    problem = "The server does not answer. Run “paxoskv playground” again; no move is lost.";
  }
  if (number !== latest) return;
  if (answer) {
    if (record) history[record](null, "", `#${fragment}`);
    situation = new URLSearchParams(fragment);
    render(answer);
  } else if (!view && fragment) {
    await load(""); // a bad link still leads to a page that works
  }
  $("#problem").textContent = problem ?? "";
  $("#problem").hidden = !problem;
  setPlaying(playing && !problem);
  document.body.ariaBusy = "false";
}

function change(fields, record = "replaceState") {
  const next = new URLSearchParams(situation);
  for (const [key, value] of Object.entries(fields)) {
    if (value) next.set(key, value);
    else next.delete(key);
  }
  return load(String(next), record);
}

function setMoves(moves, record) {
  playing = false;
  return change({ moves: moves.join(".") }, record);
}

const make = (move) => setMoves([...view.moves, move]);

function open(fragment, record) {
  playing = false;
  return load(fragment, record);
}

// --- lessons and automatic play ------------------------------------------------------------

const onPath = () => view.guide.followed === view.moves.length;
const scheduled = () => (onPath() ? view.guide.schedule[view.moves.length] : undefined);

function automaticMove() {
  if (onPath() && view.guide.schedule.length) return scheduled();
  return view.automatic[Math.floor(Math.random() * view.automatic.length)];
}

function setPlaying(wanted, delay) {
  clearTimeout(timer);
  const move = wanted && automaticMove();
  playing = Boolean(move);
  $("#play").textContent = playing ? "Pause" : "Play";
  if (!playing) return;
  const isReading = onPath() && view.moves.length && view.guide.ends.includes(view.moves.length);
  const step = () => change({ moves: [...view.moves, move].join(".") });
  timer = setTimeout(step, delay ?? (isReading ? READING_MS : MOVE_MS));
}

function goToPart(direction) {
  const { ends, schedule, followed } = view.guide;
  let end = ends.find((each) => each > followed);
  if (direction < 0) end = onPath() ? ends.findLast((each) => each < followed) : followed;
  setMoves(schedule.slice(0, end));
}

// --- showing a view ------------------------------------------------------------------------

function element(tag, text, className = "") {
  return Object.assign(document.createElement(tag), { textContent: text, className });
}

function render(answer) {
  const focused = document.activeElement;
  const area = focused.closest("[data-focus]");
  const row = [...$("#flight").children].indexOf(focused.closest("li"));
  const known = view?.moves.every((move, index) => move === answer.moves[index]);
  const firstNew = known ? view.moves.length : answer.moves.length;
  if (!view) buildMenu(answer);
  view = answer;
  renderGuide();
  LANES.forEach(renderNode);
  $("#flight").replaceChildren(...view.messages.filter((each) => each.name).map(messageRow));
  $("#verdict").replaceChildren(element("b", view.verdict[0]), ` ${view.verdict[1]}`);
  $("#verdict").dataset.chosen = view.chosen.length;
  $("#log").replaceChildren(...view.steps.map((step) => element("li", step.sentence)));
  $("#spoken").textContent = view.steps.at(-1)?.sentence ?? "";
  $("#undo").disabled = $("#reset").disabled = !view.moves.length;
  $("#play").disabled = !automaticMove();
  showLatest(firstNew);

  // If the focused button is gone, the keyboard goes on from the nearest one.
  if (!area || (focused.offsetParent && !focused.disabled)) return;
  const rows = [...area.querySelectorAll(".deliver")];
  const usable = [...area.querySelectorAll("button:enabled")].filter((each) => each.offsetParent);
  (rows[row] ?? rows.at(-1) ?? usable[0] ?? $("#undo")).focus({ preventScroll: true });
}

function showLatest(firstNew = Infinity) {
  $("#log").scrollTop = $("#log").scrollHeight;
  draw($("#diagram"), view, firstNew);
}

function buildMenu({ lessons, rules }) {
  const links = [["", "Free play"], ...Object.entries(lessons)];
  for (const [name, title] of links) {
    const link = Object.assign(element("a", title), { href: name ? `#lesson=${name}` : "#" });
    link.dataset.lesson = name;
    $("#lessons").append(link);
  }
  for (const [name, title] of Object.entries(rules)) $("#rules").add(new Option(title, name));
}

function renderGuide() {
  const { title, text, schedule, ends, followed, intact } = view.guide;
  const broken = situation.get("broken") ?? "";
  for (const link of $("#lessons").children) {
    const isCurrent = !broken && link.dataset.lesson === (situation.get("lesson") ?? "");
    link.ariaCurrent = isCurrent ? "page" : null;
  }
  $("#rules").value = broken;
  document.body.classList.toggle("broken", Boolean(broken));
  const part = ends.findLastIndex((end) => end <= followed);
  $("#title").replaceChildren(broken ? `Broken rule: ${title}` : title);
  if (part && onPath()) $("#title").append(element("small", `${part} of ${ends.length - 1}`));
  $("#text").textContent = text;
  $("#text").classList.toggle("past", part > 0 && onPath() && !ends.includes(followed));
  const isGuided = broken ? onPath() && followed > 0 : schedule.length > 0;
  $("#back").hidden = !isGuided;
  $("#back").disabled = !view.moves.length;
  $("#next").hidden = !isGuided || Boolean(intact);
  $("#next").disabled = !scheduled();
  $("#show").hidden = !broken || Boolean(intact);
  $("#show").classList.toggle("primary", !isGuided);
  $("#intact").hidden = !intact;
}

function buildNode(name) {
  const isProposer = name === "X" || name === "Y";
  const node = Object.assign(clone(isProposer ? "#proposer" : "#acceptor"), { id: name });
  node.ariaLabel = `${isProposer ? "Proposer" : "Acceptor"} ${name}`;
  $(".name", node).textContent = name;
  for (const button of node.querySelectorAll("button")) {
    button.dataset.move = `${button.dataset.verb}-${name}`;
  }
  if (isProposer) {
    node.dataset.owner = name;
    $("input", node).ariaLabel = `The value of ${name}`;
    $("input", node).oninput = (event) => change({ [name]: event.target.value });
  }
  $("#nodes").append(node);
  $("#lanes").append(element("b", name));
}

function renderNode(name) {
  const node = $(`#${name}`);
  const isDown = view.down.includes(name);
  const { proposers, acceptors } = view;
  node.classList.toggle("down", isDown);
  const role = acceptors[name] ? "acceptor" : proposers[name].reads ? "reader" : "proposer";
  $(".role", node).textContent = isDown && acceptors[name] ? `${role}, down` : role;
  for (const button of node.querySelectorAll("button")) {
    button.hidden = !view.possible.includes(button.dataset.move);
    hint(button);
  }
  if (acceptors[name]) {
    const { promise, vote } = acceptors[name];
    $(".promised", node).replaceChildren(promise ? owned(promise.ballot, promise) : "none");
    const voted = vote ? [owned(vote.value, vote), ` at ${vote.ballot}`] : ["none"];
    $(".voted", node).replaceChildren(...voted);
    return;
  }
  const input = $("input", node);
  $(".status", node).textContent = isDown ? "down" : proposers[name].status;
  input.hidden = proposers[name].reads;
  input.disabled = view.messages.some((each) => each.sender === name);
  input.placeholder = view.values[name];
  if (input !== document.activeElement) input.value = view.values[name];
}

function owned(text, { owner }) {
  const bold = element("b", text);
  bold.dataset.owner = owner;
  return bold;
}

/** Mark the button of the lesson's next move. A broken rule is a puzzle, and gets no hints. */
function hint(button) {
  button.classList.toggle("hint", !situation.has("broken") && button.dataset.move === scheduled());
}

function messageRow(message) {
  const { name, sender, receiver, kind, ballot, detail } = message;
  const row = clone("#message");
  row.dataset.owner = message.proposer;
  row.dataset.kind = kind;
  $(".route", row).textContent = `${sender} → ${receiver}`;
  $("b", row).textContent = `${kind} ${ballot}`;
  $("small", row).textContent = detail;
  const verbs = { deliver: "", drop: "drop-", duplicate: "duplicate-" };
  for (const [verb, prefix] of Object.entries(verbs)) {
    const button = $(`.${verb}`, row);
    button.dataset.move = prefix + name;
    button.ariaLabel = `${verb} ${kind} ${ballot} from ${sender} to ${receiver} ${detail}`;
    hint(button);
  }
  for (const type of ["pointerenter", "focusin"]) row.addEventListener(type, () => highlight(name));
  for (const type of ["pointerleave", "focusout"]) row.addEventListener(type, () => highlight());
  return row;
}

// --- input ---------------------------------------------------------------------------------

LANES.forEach(buildNode);

$("main").onclick = (event) => {
  const move = event.target.closest("button")?.dataset.move;
  if (move) make(move);
};
$("#undo").onclick = () => setMoves(view.moves.slice(0, -1));
$("#play").onclick = () => setPlaying(!playing, 0);
$("#next").onclick = () => goToPart(1);
$("#back").onclick = () => goToPart(-1);

// These discard moves, so the browser's history keeps what was there before.
$("#reset").onclick = () => setMoves([], "pushState");
$("#rules").onchange = ({ target }) => open(target.value && `broken=${target.value}`, "pushState");
$("#show").onclick = () => {
  playing = true;
  change({ moves: view.guide.schedule[0] }, "pushState");
};
$("#intact").onclick = () => {
  playing = false;
  change({ broken: "", lesson: "intact", moves: view.guide.intact.join(".") }, "pushState");
};

document.onkeydown = (event) => {
  const isModified = event.altKey || event.ctrlKey || event.metaKey || event.shiftKey;
  if (isModified || event.target.matches("input, select, #history")) return;
  const button = { ArrowLeft: $("#back"), ArrowRight: $("#next") }[event.key];
  if (button && !button.hidden) button.click();
};

window.onhashchange = () => open(location.hash.slice(1));
new ResizeObserver(() => view && showLatest()).observe($("#history"));
open(location.hash.slice(1));
