"use strict";
const $ = (id) => document.getElementById(id);
const articles = [...document.querySelectorAll("article")], filters = [...document.querySelectorAll("#filters select")];
const KEYS = { k: "keep", x: "drop", d: "wrong depth", c: "wrong camera", m: "wrong mask" };
// The file does not say where the dataset is, because it may be handed on. Its own address does.
const folder = decodeURIComponent(new URL("..", location).pathname).slice(0, -1);
const place = `worldreel reviews of ${folder}`;
let reviews = {};
try { reviews = JSON.parse(localStorage.getItem(place)) ?? {}; } catch { /* a browser that keeps nothing still saves the file */ }

function filter() {
  for (const article of articles) {
    const lists = JSON.parse(article.dataset.lists);
    article.hidden = filters.some(({ name, value }) => value && !(lists[name] ?? [article.dataset[name]]).includes(value));
  }
  if ($("more") && filters.some(({ value }) => value)) $("more").open = true;
  $("shown").textContent = `${articles.filter((article) => !article.hidden).length} clips`;
}

function tell() {
  const number = Object.values(reviews).filter(Boolean).length;
  for (const article of articles) {
    const mark = reviews[article.dataset.id];
    if (mark) article.dataset.mark = mark; else delete article.dataset.mark;
    for (const button of article.querySelectorAll("[data-mark]")) button.ariaPressed = String(button.dataset.mark === mark);
  }
  $("reviews").hidden = !Object.keys(reviews).length;
  $("reviews").firstChild.textContent = `${number} reviewed`;
}

function judge(article, mark) {
  const id = article.dataset.id;
  if (reviews[id] === mark) reviews[id] = null; else reviews[id] = mark;  // null revokes a mark that curate has stored
  try { localStorage.setItem(place, JSON.stringify(reviews)); } catch { /* the same */ }
  tell();
}

function move(by) {
  const shown = articles.filter((article) => !article.hidden);
  const at = shown.indexOf(document.activeElement.closest("article"));
  shown[Math.max(0, Math.min(at + by, shown.length - 1))]?.focus();
}

addEventListener("keydown", (event) => {
  const article = document.activeElement.closest("article");
  if (event.ctrlKey || event.metaKey || event.altKey || document.activeElement.matches("select")) return;
  if (event.key === "ArrowRight" || event.key === "ArrowLeft") move(event.key === "ArrowRight" ? 1 : -1);
  else if (article && event.key === "Enter") article.querySelector("a")?.click();
  else if (article && KEYS[event.key]) { judge(article, KEYS[event.key]); if (reviews[article.dataset.id]) move(1); }
  else return;
  event.preventDefault();
});

for (const button of document.querySelectorAll(".marks button")) button.onclick = () => judge(button.closest("article"), button.dataset.mark);
for (const select of filters) select.onchange = filter;
$("save").onclick = () => {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([JSON.stringify(reviews, null, 1)], { type: "application/json" }));
  link.download = "reviews.json";
  link.click();
};

const seen = new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) isIntersecting ? target.play().catch(() => {}) : target.pause();
});
for (const video of document.querySelectorAll("#gallery video")) seen.observe(video);
if (location.protocol === "file:") {
  const quoted = /^[\w./-]+$/.test(folder) ? folder : `'${folder.replaceAll("'", "'\\''")}'`;
  for (const span of document.querySelectorAll(".folder")) span.textContent = quoted;
}
if (filters.length) filter();
tell();
document.body.dataset.ready = "yes";
