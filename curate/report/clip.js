"use strict";
// One or two clips share a viewpoint and a current frame. Axes are OpenCV's throughout: x right, y down, z forward.

const $ = (id) => document.getElementById(id);
const frames = Math.max(...CLIPS.map((clip) => clip.frames));
const INITIAL = { yaw: -0.1, pitch: 0.08, zoom: 1, x: 0, y: 0 };
const view = { ...INITIAL, touched: location.hash !== "" || matchMedia("(prefers-reduced-motion: reduce)").matches, ride: 0, riding: false };
const hidden = new Set(["flow", "tracks"]);  // their many lines would cover the objects
const instances = { hidden: new Set(), frozen: new Map(), isolated: 0 };  // by ID; `frozen` holds the frame
const embedded = document.body.classList.toggle("embedded", window !== top);  // in a frame of another page
const DRAW_MS = 50;  // the time that drawing may take during motion
const HAZE_SIZE = 64;  // the side of the small images from which the haze is made
const MAX_ROLL = 0.25;  // in radians; cameras are held nearly level, so a "ground" that leans more is a wall or a slope

const LAYERS = {
  world: ["Static scene", "#8d93a5"], sky: ["Sky", "#8fb8ee"], dynamic: ["Dynamic objects", "#ffffff"], guess: ["Dynamic objects, distance guessed", "#c9a5ff"],
  paths: ["Object paths", "#ff8fb1"], few_tracks: ["Tracks", "#9dffa8"], tracks: ["More tracks", "#9dffa8"], flow: ["Scene flow", "#5ae1ff"],
  camera: ["Camera", "#ffb040"], haze: ["Haze", "#c4c8d4"],
};
const LINE_WIDTHS = { paths: 2.5, few_tracks: 1.8, tracks: 1, flow: 1, camera: 1.2 };  // in CSS pixels

const MODES = ["surfaces", "hatched", "sky", "lines"];
const MODE_NUMBERS = MODES.map((mode, number) => `const int ${mode.toUpperCase()} = ${number};`).join(" ");

const VERTICES = `#version 300 es
precision highp float; ${MODE_NUMBERS}
in vec3 p; in vec4 color; in vec3 p2;
uniform mat3 rotation; uniform vec3 eye, low; uniform float unit; uniform vec2 focal, range, pixel; uniform int mode;
uniform float fading;  // the number of segments, oldest first, over which lines fade in
out vec4 tint; out float side;
vec4 project(vec3 fromEye) {
  vec3 q = rotation * fromEye;
  return vec4(focal.x * q.x, -focal.y * q.y, range.x * q.z + range.y, q.z);
}
void main() {
  gl_Position = project(p * unit + low - eye);
  tint = color;
  side = float(gl_VertexID & 1);
  if (mode == SKY) gl_Position = project((p - 32767.5) * unit);  // a sphere around the cube's center, carried along by the eye
  if (mode == LINES) {  // a segment from p to p2 as a strip of constant width
    vec4 a = gl_Position, b = project(p2 * unit + low - eye);
    if (a.w < 1e-4 || b.w < 1e-4) { gl_Position = vec4(2, 2, 2, 1); return; }
    vec2 along = normalize((b.xy / b.w - a.xy / a.w) / pixel + 1e-6);
    vec4 end = gl_VertexID < 2 ? a : b;
    gl_Position = end + vec4(vec2(-along.y, along.x) * (gl_VertexID % 2 == 0 ? 1.0 : -1.0) * pixel * end.w, 0, 0);
    tint.a = sqrt(min(1.0, float(gl_InstanceID + 1) / fading));
  }
}`;
const COLORS = `#version 300 es
precision highp float; precision highp int; ${MODE_NUMBERS}
in vec4 tint; in float side; uniform int mode; uniform float lineWidth; out vec4 color;
void main() {
  color = tint;
  if (mode == HATCHED && mod(gl_FragCoord.x + gl_FragCoord.y, 7.0) < 1.5) color.rgb *= 0.45;
  if (mode == LINES) color.a *= min(1.0, lineWidth * (0.5 - abs(side - 0.5)));  // smooths the edges
}`;
const SCREEN = `#version 300 es
out vec2 place;
void main() {
  place = vec2(gl_VertexID == 1 ? 3 : -1, gl_VertexID == 2 ? 3 : -1);
  gl_Position = vec4(place, 0, 1);
}`;
// Spreads the colors of the drawn surfaces into the gaps between them. Each mipmap level fills what the finer ones leave open.
const HAZE = `#version 300 es
precision highp float;
in vec2 place; uniform sampler2D scene, sky; out vec4 color;
const vec3 GRAY = vec3(0.2, 0.22, 0.27);
const float SKY_WEIGHT = 30.0;  // a gap between the sky and a building takes the color of the sky, or it would be a halo
vec4 blurred(sampler2D image, float level) {  // a ring of samples hides the level's square texels
  vec4 total = vec4(0);
  for (float angle = 0.4; angle < 6.28; angle += 0.785) {
    total += textureLod(image, 0.5 + 0.5 * place + 0.8 * exp2(level) / ${HAZE_SIZE}.0 * vec2(cos(angle), sin(angle)), level);
  }
  return total / 8.0;
}
void main() {
  float open = 1.0;
  vec4 weighted = 0.02 * vec4(GRAY, 1);
  for (float level = 1.0; level < 6.0; level++) {
    vec4 drawn = blurred(scene, level);
    weighted += open * (drawn + SKY_WEIGHT * open * blurred(sky, level));
    open *= 1.0 - drawn.a;
  }
  color = vec4(mix(weighted.rgb / weighted.a, GRAY, 0.08 + 0.4 * open), 1);
}`;
// The dots are fixed to the screen, so that nobody takes the haze for a surface.
const BACKDROP = `#version 300 es
precision highp float;
in vec2 place; uniform sampler2D image; uniform float spacing; uniform bool hazy; out vec4 color;
void main() {
  vec3 haze = hazy ? texture(image, 0.5 + 0.5 * place).rgb : vec3(0.06, 0.065, 0.08);
  float fromDot = length(mod(gl_FragCoord.xy + 0.5 * spacing - 0.5, spacing) - 0.5 * spacing) / spacing;
  float inDot = 1.0 - smoothstep(0.08, 0.22, fromDot);
  color = vec4(haze + (haze.g > 0.6 ? -0.17 : 0.14) * inDot, 1);
}`;

const dot = (a, b) => a[0] * b[0] + a[1] * b[1] + a[2] * b[2];
const mix = (a, b, s) => a.map((x, i) => x + (b[i] - x) * s);
const sum = (a, p, b, q, c = a, r = 0) => a.map((x, i) => x * p + b[i] * q + c[i] * r);
const unit = (a) => a.map((x) => x / Math.hypot(...a));
const cross = (a, b) => [a[1] * b[2] - a[2] * b[1], a[2] * b[0] - a[0] * b[2], a[0] * b[1] - a[1] * b[0]];

// Reverses `_pack` of clip_page.py.
async function unpack(base64) {
  const bytes = Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
  const inflated = new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate")));
  const differences = new Uint8Array(await inflated.arrayBuffer()), rows = new Uint8Array(differences.length);
  for (let column = 0, from = 0; column < 12; column++) {
    for (let to = column, value = 0; to < rows.length; to += 12) rows[to] = value = (value + differences[from++]) & 255;
  }
  return rows;
}

// The point that the view orbits, how far from it the eye starts, and the axes (right, down, forward) of the middle camera,
// made level with the ground. `tilt` is the angle by which that camera looks down.
function orbit({ poses, distance, up, focal }) {
  const [center, ownRight, ownDown, forward] = poses[poses.length >> 1];
  const down = up && Math.abs(dot(up, ownRight)) < Math.sin(MAX_ROLL) ? up.map((x) => -x) : ownDown;
  const right = unit(cross(down, forward)), level = [right, down, cross(right, down)];

  // If the camera travels far and turns around, no view from behind it shows the scene. Show its whole path from above.
  const middle = poses.reduce((total, [other]) => sum(total, 1, other, 1 / poses.length), [0, 0, 0]);
  const radius = Math.max(...poses.map(([other]) => Math.hypot(...sum(other, 1, middle, -1))));
  if (radius > 0.5 * distance && poses.some((pose) => dot(pose[3], forward) < 0)) {
    return { target: middle, away: (radius + 0.5 * distance) * Math.max(...focal), level, tilt: 0.9 };
  }

  const behind = Math.max(...poses.map(([other]) => dot(sum(center, 1, other, -1), forward)));
  return {
    target: sum(center, 1, forward, distance), away: 1.25 * distance + Math.min(behind, 0.3 * distance),
    level, tilt: Math.asin(dot(forward, down)),
  };
}

class Stage {
  constructor(root, clip) {
    Object.assign(this, { root, clip, frame: 0, detail: 1 });
    this.canvas = root.querySelector("canvas");
    this.video = root.querySelector("video");
    const bytes = Uint8Array.from(atob(clip.video), (letter) => letter.charCodeAt(0));
    this.video.src = URL.createObjectURL(new Blob([bytes], { type: "video/mp4" }));
    const labels = root.querySelector(".labels"), { columns } = clip, rows = clip.panels.length / columns;
    labels.style.cssText = `--panel: ${clip.width / clip.height}; --columns: ${columns}; --rows: ${rows}`;
    clip.panels.forEach((name, i) => {
      const button = labels.appendChild(document.createElement("button"));
      button.appendChild(document.createElement("span")).textContent = name;
      const enlarged = `translate(${-100 * (i % columns)}%, ${-100 * Math.floor(i / columns)}%) scale(${columns}, ${rows})`;
      button.onclick = () => { this.video.style.transform = button.classList.toggle("large") ? enlarged : ""; };
    });
    if (!clip.scene) this.flat(clip.note); else root.querySelector(".space p").textContent = clip.note;
  }

  flat(why) {  // shows only the videos, with the reason
    this.root.classList.add("flat");
    this.root.querySelector(".space p").textContent = why;
    this.canvas.remove();
  }

  async open() {
    const gl = this.clip.scene && this.canvas.getContext("webgl2", { preserveDrawingBuffer: true, antialias: false });
    if (this.clip.scene && !gl) this.flat("This browser has no WebGL2: only the videos are shown.");
    if (!gl) return;
    this.orbit = orbit(this.clip.scene);
    this.geometry = program(gl, VERTICES, COLORS);
    this.haze = program(gl, SCREEN, HAZE);
    this.backdrop = program(gl, SCREEN, BACKDROP);
    this.thumbnails = { scene: renderTarget(gl, gl.LINEAR_MIPMAP_NEAREST), sky: renderTarget(gl, gl.LINEAR_MIPMAP_NEAREST) };
    this.blurred = renderTarget(gl, gl.LINEAR);
    for (const [kind, packed] of [[gl.ARRAY_BUFFER, this.clip.scene.vertices], [gl.ELEMENT_ARRAY_BUFFER, this.clip.scene.triangles]]) {
      gl.bindBuffer(kind, gl.createBuffer());
      gl.bufferData(kind, await unpack(packed), gl.STATIC_DRAW);
    }
    this.gl = gl;
    listen(this.canvas);
    new ResizeObserver(redraw).observe(this.canvas);
  }

  resize(share) {
    const { canvas } = this, scale = share * Math.min(devicePixelRatio, 2);
    const width = Math.max(1, Math.round(canvas.clientWidth * scale)), height = Math.max(1, Math.round(canvas.clientHeight * scale));
    if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  }

  // Where the eye is, its axes (right, down, forward) and its focal lengths over half the canvas: orbiting, riding along, or between.
  look() {
    const { scene } = this.clip, pose = (t) => scene.poses[Math.min(t, scene.poses.length - 1)];
    const aspect = this.canvas.width / this.canvas.height, { target, level, tilt } = this.orbit, pitch = tilt + view.pitch;
    const cy = Math.cos(view.yaw), sy = Math.sin(view.yaw), cp = Math.cos(pitch), sp = Math.sin(pitch);
    const right = sum(level[0], cy, level[2], -sy), ahead = sum(level[0], sy, level[2], cy);
    let axes = [right, sum(level[1], cp, ahead, -sp), sum(ahead, cp, level[1], sp)];
    const away = this.orbit.away * view.zoom;
    let eye = sum(target, 1, axes[2], -away).map((x, i) => x - away * (view.x * axes[0][i] + view.y * axes[1][i]));
    const fy = Math.min(scene.focal[1], scene.focal[0] * aspect);  // the camera's whole frame fits the canvas
    if (view.ride > 0) {
      const s = view.ride * view.ride * (3 - 2 * view.ride), [own, ...ours] = pose(this.frame);
      eye = mix(eye, own, s);
      const forward = unit(mix(axes[2], ours[2], s)), side = mix(axes[0], ours[0], s);
      const x = unit(sum(side, 1, forward, -dot(side, forward)));
      axes = [x, cross(forward, x), forward];
    }
    return { eye, axes, focal: [fy / aspect, fy] };
  }

  draw(whole = false) {  // during motion, a slow machine gets coarse triangles, and as many pixels as it can draw in time
    const { gl } = this, { scene } = this.clip;
    if (!gl) return;
    this.share = whole || this.detail > 0.9 ? 1 : this.detail;
    this.resize(0.4 + 0.6 * this.share);
    const { eye, axes, focal } = this.look(), { width, height } = this.canvas;
    const near = 0.01 * scene.distance, far = Math.max(100 * scene.distance, 10 * this.orbit.away);
    const range = [(far + near) / (far - near), (-2 * far * near) / (far - near)];
    gl.viewport(0, 0, width, height);
    gl.clear(gl.COLOR_BUFFER_BIT | gl.DEPTH_BUFFER_BIT);
    const { at, use } = this.geometry;
    use();
    gl.uniformMatrix3fv(at.rotation, true, axes.flat());
    gl.uniform3fv(at.eye, eye);
    gl.uniform3fv(at.low, scene.low);
    gl.uniform1f(at.unit, scene.step);
    gl.uniform2fv(at.focal, focal);
    gl.uniform2fv(at.range, range);
    const shown = scene.layers.filter((layer) => isShown(layer) && (layer.name !== "camera" || view.ride < 0.6));
    const drawLayers = (isChosen) => shown.filter(isChosen).forEach((layer) => this.layer(layer, at));
    drawLayers(({ name }) => name === "sky");
    this.copyCanvas(this.thumbnails.sky);
    gl.enable(gl.DEPTH_TEST);
    drawLayers(({ name }) => name === "world");
    this.copyCanvas(this.thumbnails.scene);
    gl.disable(gl.DEPTH_TEST);
    this.drawBackdrop();  // before anything that moves, whose colors would make the haze flicker

    use();
    gl.enable(gl.DEPTH_TEST);
    gl.enable(gl.BLEND);
    gl.blendFuncSeparate(gl.SRC_ALPHA, gl.ONE_MINUS_SRC_ALPHA, gl.ZERO, gl.ONE);
    drawLayers(({ name }) => name === "camera");  // before the moving objects, so that it never covers them
    drawLayers(({ name }) => name === "dynamic" || name === "guess");
    drawLayers(({ name, mode }) => name !== "camera" && mode === "lines");
    gl.disable(gl.BLEND);
    gl.disable(gl.DEPTH_TEST);
    if (!whole && !this.timing) this.time();
  }

  copyCanvas({ framebuffer, texture }) {
    const { gl, canvas } = this;
    gl.bindFramebuffer(gl.DRAW_FRAMEBUFFER, framebuffer);
    gl.blitFramebuffer(0, 0, canvas.width, canvas.height, 0, 0, HAZE_SIZE, HAZE_SIZE, gl.COLOR_BUFFER_BIT, gl.LINEAR);
    gl.bindFramebuffer(gl.DRAW_FRAMEBUFFER, null);
    gl.bindTexture(gl.TEXTURE_2D, texture);
    gl.generateMipmap(gl.TEXTURE_2D);
  }

  // Fills the pixels that are still empty with a dotted haze in the colors around them, and changes no other pixel.
  drawBackdrop() {
    const { gl, blurred } = this, { width, height, clientWidth } = this.canvas;
    gl.bindFramebuffer(gl.DRAW_FRAMEBUFFER, blurred.framebuffer);
    gl.viewport(0, 0, HAZE_SIZE, HAZE_SIZE);
    this.haze.use();
    for (const [name, slot] of [["sky", 1], ["scene", 0]]) {  // ends with slot 0, which all other drawing uses
      gl.activeTexture(gl.TEXTURE0 + slot);
      gl.bindTexture(gl.TEXTURE_2D, this.thumbnails[name].texture);
      gl.uniform1i(this.haze.at[name], slot);
    }
    gl.drawArrays(gl.TRIANGLES, 0, 3);

    const { at, use } = this.backdrop;
    gl.bindFramebuffer(gl.DRAW_FRAMEBUFFER, null);
    gl.bindTexture(gl.TEXTURE_2D, blurred.texture);
    gl.viewport(0, 0, width, height);
    use();
    gl.uniform1f(at.spacing, Math.max(3, Math.round((7 * width) / clientWidth)));
    gl.uniform1i(at.hazy, ["haze", "world"].every((name) => isShown({ name, instance: 0 })));
    gl.enable(gl.BLEND);
    gl.blendFunc(gl.ONE_MINUS_DST_ALPHA, gl.ONE);
    gl.drawArrays(gl.TRIANGLES, 0, 3);
    gl.disable(gl.BLEND);
  }

  time() {
    const { gl } = this, start = performance.now(), fence = gl.fenceSync(gl.SYNC_GPU_COMMANDS_COMPLETE, 0);
    this.timing = true;
    gl.flush();
    const ask = () => {
      if (gl.clientWaitSync(fence, 0, 0) === gl.TIMEOUT_EXPIRED) return setTimeout(ask, 2);
      gl.deleteSync(fence);
      this.timing = false;
      const change = DRAW_MS / (performance.now() - start);
      this.detail = Math.min(1, Math.max(0.05, this.detail * Math.min(1.15, Math.max(0.3, change))));
    };
    setTimeout(ask);
  }

  layer({ name, mode, ranges, coarse, instance }, at) {
    const frame = instances.frozen.get(instance) ?? this.frame;
    const { gl, canvas } = this, [first, count] = coarse && this.share < 1 ? coarse : ranges[Math.min(frame, ranges.length - 1)];
    if (!count) return;
    const perLine = mode === "lines";
    gl.uniform1i(at.mode, MODES.indexOf(mode));
    const attribute = (input, size, type, offset) => {
      const place = this.geometry.in[input];
      gl.enableVertexAttribArray(place);
      gl.vertexAttribPointer(place, size, type, type === gl.UNSIGNED_BYTE, perLine ? 24 : 12, (perLine ? first * 12 : 0) + offset);
      gl.vertexAttribDivisor(place, perLine ? 1 : 0);
    };
    attribute("p", 3, gl.UNSIGNED_SHORT, 0);
    attribute("color", 4, gl.UNSIGNED_BYTE, 8);
    attribute("p2", 3, gl.UNSIGNED_SHORT, perLine ? 12 : 0);
    if (!perLine) return gl.drawElements(gl.TRIANGLES, 3 * count, gl.UNSIGNED_INT, 12 * first);
    const width = 1 + (LINE_WIDTHS[name] * canvas.width) / canvas.clientWidth;  // one more pixel for the smooth edges
    gl.uniform1f(at.lineWidth, width);
    gl.uniform1f(at.fading, name.endsWith("tracks") ? count / 2 : 1);
    gl.uniform2f(at.pixel, width / canvas.width, width / canvas.height);
    gl.depthMask(false);
    gl.drawArraysInstanced(gl.TRIANGLE_STRIP, 0, 4, count / 2);
    gl.depthMask(true);
  }
}

// An isolated instance is drawn without the world around it.
const isShown = ({ name, instance }) =>
  !hidden.has(name) && !instances.hidden.has(instance) && (!instances.isolated || instance === instances.isolated || name === "camera");

function renderTarget(gl, minFilter) {
  const texture = gl.createTexture(), framebuffer = gl.createFramebuffer();
  gl.bindTexture(gl.TEXTURE_2D, texture);
  for (const side of [gl.TEXTURE_WRAP_S, gl.TEXTURE_WRAP_T]) gl.texParameteri(gl.TEXTURE_2D, side, gl.CLAMP_TO_EDGE);
  gl.texParameteri(gl.TEXTURE_2D, gl.TEXTURE_MIN_FILTER, minFilter);
  gl.texStorage2D(gl.TEXTURE_2D, 1 + Math.log2(HAZE_SIZE), gl.RGBA8, HAZE_SIZE, HAZE_SIZE);
  gl.bindFramebuffer(gl.FRAMEBUFFER, framebuffer);
  gl.framebufferTexture2D(gl.FRAMEBUFFER, gl.COLOR_ATTACHMENT0, gl.TEXTURE_2D, texture, 0);
  gl.bindFramebuffer(gl.FRAMEBUFFER, null);
  return { texture, framebuffer };
}

function program(gl, ...sources) {
  const made = gl.createProgram(), at = {}, inputs = {};
  sources.forEach((source, i) => {
    const shader = gl.createShader(i ? gl.FRAGMENT_SHADER : gl.VERTEX_SHADER);
    gl.shaderSource(shader, source);
    gl.compileShader(shader);
    if (!gl.getShaderParameter(shader, gl.COMPILE_STATUS)) throw new Error(gl.getShaderInfoLog(shader));
    gl.attachShader(made, shader);
  });
  gl.linkProgram(made);
  if (!gl.getProgramParameter(made, gl.LINK_STATUS)) throw new Error(gl.getProgramInfoLog(made));
  for (let i = 0; i < gl.getProgramParameter(made, gl.ACTIVE_UNIFORMS); i++) {
    const { name } = gl.getActiveUniform(made, i);
    at[name] = gl.getUniformLocation(made, name);
  }
  for (const name of ["p", "color", "p2"]) inputs[name] = gl.getAttribLocation(made, name);
  return { at, in: inputs, use: () => gl.useProgram(made) };
}

// One finger or the left button rotates the view; two fingers or shift pan and zoom it.
function listen(canvas) {
  const fingers = new Map(), middle = () => {
    const [a, b = a] = [...fingers.values()];
    return { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2, apart: Math.hypot(a.x - b.x, a.y - b.y) };
  };
  canvas.onpointerdown = (event) => { canvas.setPointerCapture(event.pointerId); fingers.set(event.pointerId, event); touch(); };
  canvas.onpointerup = canvas.onpointercancel = (event) => fingers.delete(event.pointerId);
  canvas.onpointermove = (event) => {
    if (!fingers.has(event.pointerId)) return;
    const before = middle();
    fingers.set(event.pointerId, event);
    const after = middle(), x = (after.x - before.x) / canvas.clientHeight, y = (after.y - before.y) / canvas.clientHeight;
    if (fingers.size > 1 || event.shiftKey || event.buttons & 2) {
      view.x += x; view.y += y;
      if (fingers.size > 1) zoom(before.apart / after.apart);
    } else {
      view.yaw += 3 * x;
      view.pitch = Math.min(1.5, Math.max(-1.5, view.pitch + 3 * y));
    }
    redraw();
  };
  canvas.oncontextmenu = (event) => event.preventDefault();
  canvas.ondblclick = reset;
  canvas.addEventListener("wheel", (event) => {
    if (embedded && !document.hasFocus()) return;  // the page around it scrolls, until the view is clicked
    event.preventDefault();
    touch();
    zoom(Math.exp(0.0015 * event.deltaY));
  }, { passive: false });
}

const touch = () => { view.touched = true; if (view.riding) ride(); };
const zoom = (by) => { view.zoom = Math.min(8, Math.max(0.03, view.zoom * by)); redraw(); };
const reset = () => { Object.assign(view, INITIAL, { touched: true }); if (view.riding) ride(); redraw(); };
const ride = () => { view.riding = !view.riding; view.touched = true; $("ride")?.setAttribute("aria-pressed", view.riding); redraw(); };

let drawing = 0, last = 0, rest = 0;
function redraw() {
  drawing ||= requestAnimationFrame((now) => {
    drawing = 0;
    const passed = Math.min(now - last, 100) / 1000, playing = !stages[0].video.paused;
    last = now;
    if (!view.touched && playing) view.yaw = INITIAL.yaw + 0.14 * Math.sin((view.sway = (view.sway ?? 0) + 0.45 * passed));
    const goal = view.riding ? 1 : 0, left = goal - view.ride;
    view.ride += Math.sign(left) * Math.min(Math.abs(left), 1.6 * passed);
    for (const stage of stages) stage.draw();
    clearTimeout(rest);
    if (stages.some((stage) => stage.share < 1)) rest = setTimeout(() => stages.forEach((stage) => stage.draw(true)), 300);
    if (view.ride !== goal || (!view.touched && playing)) redraw();
  });
}

function show(frame) {
  $("time").value = frame;
  $("at").value = `${frame + 1} / ${frames}`;
  for (const stage of stages) stage.frame = Math.min(frame, stage.clip.frames - 1);
  redraw();
}

function seek(frame) {
  for (const { video } of stages) video.pause();
  const to = (frame + frames) % frames;
  for (const { video, clip } of stages) video.currentTime = (Math.min(to, clip.frames - 1) + 0.5) / clip.fps;
  show(to);
}

function play() {
  const paused = stages[0].video.paused;
  if (paused) for (const { video } of stages) video.play().catch(() => {});
  else seek(Number($("time").value));  // a video that merely pauses can be a frame ahead of the slider
}

const stages = [...document.querySelectorAll(".stage")].map((root, i) => new Stage(root, CLIPS[i]));
const [{ video, clip }] = stages;

function follow() {  // the first video is the clock
  video.requestVideoFrameCallback((_, { mediaTime }) => {
    if (!video.paused) {
      for (const { video: other } of stages.slice(1)) if (Math.abs(other.currentTime - mediaTime) > 0.15) other.currentTime = mediaTime;
      show(Math.min(frames - 1, Math.round(mediaTime * clip.fps)));
    }
    follow();
  });
}

const layers = new Set(CLIPS.flatMap(({ scene }) => (scene ? ["haze", ...scene.layers.map((layer) => layer.name)] : [])));
if (!layers.has("few_tracks")) hidden.delete("flow");  // nothing else shows how the points move
for (const name of Object.keys(LAYERS).filter((each) => layers.has(each))) {
  const button = $("layers").appendChild(document.createElement("button")), dotted = document.createElement("i");
  dotted.style.setProperty("--dot", LAYERS[name][1]);
  button.append(dotted, LAYERS[name][0]);
  button.ariaPressed = String(!hidden.has(name));
  button.onclick = () => {
    const shown = hidden.delete(name) || !hidden.add(name);
    button.ariaPressed = String(shown);
    redraw();
  };
}
const switched = new Map(CLIPS.flatMap(({ scene }) => (scene ? scene.layers.filter((each) => each.instance) : []).map((each) => [each.instance, each.color])));
for (const [instance, color] of CLIPS.length > 1 ? [] : switched) {
  const group = $("instances").appendChild(document.createElement("span"));
  group.style.setProperty("--dot", color);
  const label = CLIPS[0].scene.names[instance];
  group.append(document.createElement("i"), label);
  const actions = {
    hide: () => instances.hidden.delete(instance) || !instances.hidden.add(instance),
    isolate: () => (instances.isolated = instances.isolated === instance ? 0 : instance),
    freeze: () => instances.frozen.delete(instance) || instances.frozen.set(instance, stages[0].frame),
  };
  for (const [name, act] of Object.entries(actions)) {
    const button = group.appendChild(document.createElement("button"));
    Object.assign(button, { textContent: name, ariaPressed: "false" });
    button.dataset.action = name;
    button.ariaLabel = `${name}: ${label}`;
    button.onclick = () => {
      const pressed = button.ariaPressed === "false";
      if (name === "isolate") for (const other of document.querySelectorAll("#instances [data-action=isolate]")) other.ariaPressed = "false";
      button.ariaPressed = String(pressed);
      act();
      redraw();
    };
  }
}
if (layers.size) {
  const button = $("layers").appendChild(document.createElement("button"));
  Object.assign(button, { id: "ride", textContent: "Through the camera", ariaPressed: "false", onclick: ride });
}

$("time").max = frames - 1;
$("time").oninput = () => seek(Number($("time").value));
$("play").onclick = play;
video.onplay = () => { $("play").textContent = "❚❚"; redraw(); };
video.onpause = () => { $("play").textContent = "▶"; };
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const keys = {
    " ": play, ArrowLeft: () => seek(Number($("time").value) - 1), ArrowRight: () => seek(Number($("time").value) + 1),
    v: ride, r: reset, "+": () => zoom(0.85), "-": () => zoom(1.18),
    Escape: () => document.querySelectorAll(".labels .large").forEach((panel) => panel.click()),
  };
  if (!keys[event.key] || (event.key === " " && event.target.matches("button, summary"))) return;  // Space presses these
  event.preventDefault();
  keys[event.key]();
});

// The stages leave room in the window for everything down to the layers' buttons, and for the bar that saves reviews.
const controls = [...document.querySelectorAll("header, nav, #layers, #reviews")];
const fitting = new ResizeObserver(() => {
  const height = controls.reduce((total, control) => total + control.offsetHeight, 0);
  document.body.style.setProperty("--controls", `${height + 4}px`);
});
for (const control of controls) fitting.observe(control);

Promise.all([Marks.ready, ...stages.map((stage) => stage.open())]).then(() => {
  if (!embedded) Marks.start({ current: () => document.querySelector("header") });
  document.body.dataset.ready = "yes";
  follow();
  if (location.hash) seek(Number(location.hash.slice(1)) || 0);  // page.html#24: paused there, for links and screenshots
  else { show(0); play(); }
});
