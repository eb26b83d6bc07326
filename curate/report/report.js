"use strict";
// The list of clips: its filters, the frame that the strips show, and the clip that the keys act on.
const $ = (id) => document.getElementById(id);
const articles = [...document.querySelectorAll("#gallery article")];
const facets = new Map(articles.map((article) => [article, JSON.parse(article.dataset.facets)]));
const filters = $("filters"), { moment, play } = $("moments").elements;
const VIEW = `worldreel view of ${location.pathname}`;
const FRAME_MS = 600;  // so that all frames pass in under two seconds
const PRELOADED = 6;  // the number of clips ahead whose pictures are loaded
let shown = articles;
let current = articles[0];  // the reader's place in the list, which may have been scrolled out of sight
let player;
let usesKeys = false;  // whether the last input came from the keyboard

const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

// Filters

function facetsOf(article) {
  const { id } = article.dataset;
  const review = Marks.of(id).length ? ["marked", ...Marks.of(id)] : ["unmarked"];
  if (Marks.isChanged(id)) review.push("not applied yet");
  return { ...facets.get(article), review };
}

// Marks do not call this, because a clip must not vanish while it is being marked.
function applyFilters() {
  const chosen = [...new FormData(filters)].filter(([, value]) => value);
  for (const article of articles) article.hidden = chosen.some(([name, value]) => !facetsOf(article)[name].includes(value));
  shown = articles.filter((article) => !article.hidden);
  $("nothing").hidden = shown.length > 0;
  for (const note of filters.querySelectorAll("[data-group]")) note.hidden = note.dataset.group !== filters.group.value;
}

function startAtFirstClip() {
  applyFilters();
  if (filters.getBoundingClientRect().top < 0) filters.scrollIntoView();
  choose(shown[0]);
}

function chooseNextGroup() {
  const groups = [...filters.querySelectorAll("[name=group]")];
  groups[(groups.findIndex((group) => group.checked) + 1) % groups.length].checked = true;
  startAtFirstClip();
}

function showReviews() {
  for (const article of articles) {
    const stored = Marks.storedOf(article.dataset.id);
    article.querySelector(".stored").textContent = stored.length ? `Stored review: ${stored.join(", ")}` : "";
  }
  const rejected = articles.filter(({ dataset }) => Marks.of(dataset.id).some((mark) => mark !== "keep"));
  for (const note of filters.querySelectorAll("[data-group]")) {
    const { group } = note.dataset;
    const number = rejected.filter((article) => !group || facets.get(article).group.includes(group)).length;
    note.querySelector("output").textContent = number ? `You marked ${number} of them as wrong or to be dropped.` : "";
  }
}

// The current clip

// Whether most of a clip can be seen between the toolbar and the bar that saves the reviews.
function isOnScreen(article) {
  if (!article || article.hidden) return false;
  const top = $("toolbar").offsetHeight, bottom = innerHeight - ($("reviews")?.offsetHeight ?? 0);
  const box = article.getBoundingClientRect();
  return Math.min(box.bottom, bottom) - Math.max(box.top, top) >= 0.7 * Math.min(box.height, bottom - top);
}

// Returns the clip that keys act on, or null. It is the current one, but only while it is outlined and on the screen.
function outlined() {
  return current?.ariaCurrent && isOnScreen(current) ? current : null;
}

function choose(article) {
  const previous = current;
  current = article;
  if (previous) previous.ariaCurrent = null;
  if (isOnScreen(current)) current.ariaCurrent = "true";
  if (current !== previous) showMoment();

  // Space and Enter press the focused button, so no clip but the outlined one may have the focus.
  const focused = document.activeElement.closest("article");
  if (focused && focused !== outlined()) focusList();

  const at = shown.indexOf(current);
  const group = filters.querySelector("[name=group]:checked + span").textContent;
  const isFiltered = [...filters.querySelectorAll("select")].some(({ value }) => value);
  $("shown").textContent = `${group}${isFiltered ? ", filtered" : ""}: ${at < 0 ? "" : `${at + 1} of `}${count(shown.length, "clip")}`;
  for (const next of shown.slice(at, at + PRELOADED)) for (const image of next.querySelectorAll("img")) image.loading = "eager";
  remember();
}

function focusList() {
  if (outlined()) current.focus({ preventScroll: true }); else document.activeElement.blur();
}

// Each clip comes to the same place, so that the eyes can rest there.
function goTo(article) {
  scrollBy(0, article.getBoundingClientRect().top - $("toolbar").offsetHeight - 6);
  choose(article);
  focusList();
}

// Returns false above the first clip and outside the list, where the arrow keys scroll as on any page.
function move(by) {
  const box = current?.getBoundingClientRect();
  const isAhead = by > 0 ? box?.top > 0 : box?.bottom < innerHeight;
  const next = outlined() ? shown[shown.indexOf(current) + by] : isAhead && current;
  if (next) goTo(next);
  return Boolean(next || (by > 0 && outlined()));
}

function followScrolling() {
  if (!current || isOnScreen(current)) return choose(current);
  const visible = shown.filter(isOnScreen);
  const nearest = current.getBoundingClientRect().top < 0 ? visible[0] : visible.at(-1);
  choose(nearest ?? shown.find((article) => article.getBoundingClientRect().bottom > innerHeight / 2) ?? shown.at(-1));
}

function openCurrent() {
  const link = current.querySelector("a.open"), details = current.querySelector("details");
  if (link) link.click(); else details.open = !details.open;
}

// Frames

function showMoment() {
  clearInterval(player);
  for (const article of articles) if (article.dataset.shows !== moment.value) article.dataset.shows = moment.value;
  if (!play.checked || !current) return;
  const { dataset } = current;
  dataset.shows = 0;
  player = setInterval(() => { dataset.shows = (Number(dataset.shows) + 1) % moment.length; }, FRAME_MS);
}

function stepMoment(by) {
  moment.value = (Number(current.dataset.shows) + by + moment.length) % moment.length;
  setPlaying(false);
}

function setPlaying(isPlaying) {
  play.checked = isPlaying;
  showMoment();
  remember();
}

// The view, which each tab keeps for Back, a reload, and the link from a clip's page

function readView() {
  return {
    filters: Object.fromEntries(new FormData(filters)),
    moment: moment.value,
    play: play.checked,
    clip: current?.dataset.id,
    top: scrollY > 0 ? current?.getBoundingClientRect().top : undefined,
  };
}

function remember() {
  if (!document.body.dataset.ready) return;  // the remembered view has yet to be restored
  try { sessionStorage.setItem(VIEW, JSON.stringify(readView())); } catch { /* the list works without it */ }
}

function recall() {
  try { return JSON.parse(sessionStorage.getItem(VIEW)); } catch { return null; }
}

// A new `curate` may have taken away the view's clip, or a value of its filters.
function restore(view) {
  filters.reset();
  for (const field of filters.querySelectorAll("select, input")) {
    const value = view.filters[field.name];
    if (field.type === "radio") field.checked ||= field.value === value;
    else if ([...field.options].some((option) => option.value === value)) field.value = value;
  }
  moment.value = view.moment;
  play.checked = view.play;
  applyFilters();

  // If its mark or its verdict now hides the clip, the next one takes its place.
  const at = articles.findIndex(({ dataset }) => dataset.id === view.clip);
  const article = at < 0 ? undefined : articles.slice(at).find(({ hidden }) => !hidden) ?? shown.at(-1);
  scrollTo(0, article && view.top !== undefined ? scrollY + article.getBoundingClientRect().top - view.top : 0);
  choose(article ?? shown[0]);
  showMoment();
}

// Follows a link to a section or to a duplicate's original, so that Back restores the view.
function followLink(link) {
  history.replaceState(readView(), "");
  if (link.dataset.original) showOriginal(link.dataset.original);
  else document.querySelector(link.hash).scrollIntoView();
  history.pushState(readView(), "");
}

function showOriginal(id) {
  const original = articles.find(({ dataset }) => dataset.id === id);
  if (original.hidden) {
    filters.reset();
    applyFilters();
  }
  goTo(original);
}

// Events

// Returns false for a key that is left to the browser.
function press({ key, target }) {
  if (key === "Escape") focusList();
  if (target.matches("select")) return false;  // a menu takes letters and arrows as a choice
  const isSideways = key === "ArrowRight" || key === "ArrowLeft";
  if (isSideways && target.matches("#filters input:focus-visible")) return false;  // they step through the groups
  if (key === "ArrowDown" || key === "ArrowUp") return move(key === "ArrowDown" ? 1 : -1);
  if (key === "g") chooseNextGroup();
  else if (key === "f") filters.querySelector("[name=group]:checked").focus();
  else if (!outlined()) return false;
  else if (isSideways) stepMoment(key === "ArrowRight" ? 1 : -1);
  else if (key === "p") setPlaying(!play.checked);
  else if (key === "Enter" && (target === current || target === document.body)) openCurrent();
  else return false;
  return true;
}

addEventListener("pointerdown", () => { usesKeys = false; });
addEventListener("keydown", (event) => {
  usesKeys = true;
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (press(event)) event.preventDefault();
});

filters.onchange = () => {
  startAtFirstClip();
  if (!usesKeys) focusList();  // otherwise the rest of a typed word would mark a clip
};
$("moments").onchange = ({ target }) => {
  setPlaying(target === play && play.checked);
  focusList();
};

$("gallery").addEventListener("focusin", ({ target }) => {
  const article = target.closest("article");
  if (!isOnScreen(article) && target.matches(":focus-visible")) scrollBy(0, article.getBoundingClientRect().top - $("toolbar").offsetHeight);
  if (isOnScreen(article)) choose(article);
});
$("gallery").onclick = ({ target }) => {
  const article = target.closest("article");
  if (!article) return;
  if (!isOnScreen(article)) goTo(article);
  choose(article);
  if (target.closest(".strip")) stepMoment(1);
};
addEventListener("click", (event) => {
  if (!event.target.matches("a[href^='#']")) return;
  event.preventDefault();
  followLink(event.target);
});

let pointer;
$("gallery").onpointermove = ({ target, pointerType, clientX, clientY }) => {
  const hasMoved = pointer !== `${clientX} ${clientY}`;  // some browsers also report a list that scrolls under the pointer
  pointer = `${clientX} ${clientY}`;
  const article = target.closest("article");
  if (hasMoved && pointerType === "mouse" && article !== current && isOnScreen(article)) choose(article);
};

addEventListener("scroll", followScrolling);
addEventListener("resize", followScrolling);
addEventListener("toggle", followScrolling, true);
addEventListener("popstate", ({ state }) => { if (state) restore(state); });
document.addEventListener("marks", showReviews);

history.scrollRestoration = "manual";
Marks.ready.then(() => {
  Marks.start({ current: outlined });
  restore(recall() ?? readView());
  document.body.dataset.ready = "yes";
});
