# The machine `builder`: it builds the package and the example images from the checkout,
# leaves them beside the Vagrantfile, and is destroyed, or halted with SKIFF_KEEP_BUILDER=1.
# The compiler needs far more memory than the cluster's machines have. Loaded by the
# Vagrantfile, whose functions it uses.

%w[etc find rubygems/package tmpdir zlib].each { |library| require library }

def build_requested?
  ARGV.include?("builder")
end

def build_needed?
  return false if package_for(ARCH)
  return true if setting("SKIFF_SOURCE")
  # A provisioned master shows that the box has Skiff.
  BOX != "skiff" && !program_for(ARCH) && !beside(".vagrant/machines/#{machines.first["name"]}/*/action_provision")
end

# Nil without a builder, "requested" until the build of a `vagrant up builder` succeeds,
# "kept" for a builder that was halted after its build, and otherwise "needed".
def builder_state
  id = beside(".vagrant/machines/builder/*/id") or return
  file = File.join(File.dirname(id), "skiff-state")
  File.exist?(file) ? File.read(file) : "needed"
end

# Vagrant clears this directory when it destroys the machine.
def save_builder_state(guest, state)
  guest.data_dir.join("skiff-state").write(state)
end

def builder_cpus
  positive_setting("SKIFF_BUILD_CPUS", [Etc.nprocessors, 8].min)
end

# The Makefile starts one compiler for each 2.5 GB, so CPUs help only with that much memory.
def builder_memory_mb
  positive_setting("SKIFF_BUILD_MEMORY", [[builder_cpus * 2700, host_memory_mb / 2].min, 4096].max)
end

# Zero on Windows, which has no sysconf.
def host_memory_mb
  Etc.sysconf(Etc::SC_PHYS_PAGES) * Etc.sysconf(Etc::SC_PAGESIZE) / 2**20
rescue NameError, NotImplementedError, SystemCallError
  0
end

def positive_setting(name, default)
  number = Integer(setting(name, default), exception: false)
  number&.positive? ? number : stop("#{name} is #{ENV[name].inspect}; set it to a number above 0")
end

def define_builder(config)
  state = builder_state
  is_requested = build_requested? || state == "requested"
  # Commands such as `vagrant ssh-config` fail over a machine that is defined but does not run.
  is_listed = state == "kept" ? (ARGV & %w[destroy status]).any? : state
  return unless build_needed? || is_requested || is_listed
  config.vm.define("builder", autostart: build_needed? || is_requested) do |vm|
    set_size(vm, builder_memory_mb, builder_cpus)
    vm.trigger.before(:up) do |trigger|
      trigger.ruby { |_, guest| save_builder_state(guest, is_requested ? "requested" : "needed") }
    end
    vm.trigger.after(:up) do |trigger|
      trigger.info = "Building Skiff and the example images; the first build takes 30 minutes or more"
      trigger.ruby do |_, guest|
        build_on(guest) if is_requested || setting("SKIFF_SOURCE") || !guest.communicate.test("command -v skiff")
        next guest.action(:destroy, force_confirm_destroy: true, lock: false) unless setting("SKIFF_KEEP_BUILDER") == "1"
        save_builder_state(guest, "kept")
        guest.action(:halt, lock: false)
      end
    end
  end
end

def build_on(guest)
  Dir.mktmpdir("build", guest.env.local_data_path) do |work|
    archive = File.join(work, "source.tar.gz")
    Zlib::GzipWriter.open(archive) { |gzip| Gem::Package::TarWriter.new(gzip) { |tar| add_source(tar) } }
    guest.communicate.upload(archive, "/var/tmp/source.tar.gz")
    run_script(guest, <<~'SCRIPT')
      # The largest crates exceed the memory for a short time.
      [ -e /var/tmp/swap ] || (umask 077 && fallocate -l 4G /var/tmp/swap && mkswap /var/tmp/swap >/dev/null)
      grep -q /var/tmp/swap /proc/swaps || swapon /var/tmp/swap
      # An earlier build may have left a package of another version.
      rm -f /var/tmp/built/skiff*
      cd "$(mktemp -d)"
      tar -xzmf /var/tmp/source.tar.gz
      bash <(tr -d '\r' <packaging/build-in-guest) . /var/tmp/built
    SCRIPT
    manifests = File.join(HERE, "manifests")
    is_first = !File.exist?(manifests) && !beside("{machines.json,skiff-images*.tar.gz}")
    FileUtils.cp_r(File.join(SOURCE, "examples", "guestbook"), manifests) if is_first
    # The package arrives last and whole, because it marks the build as done.
    output_of(guest, "cd /var/tmp/built && echo skiff-images*.tar.gz skiff_*.deb").split.each do |name|
      local_name = name.end_with?(".deb") ? name : name_for_images
      next unless local_name
      guest.communicate.download("/var/tmp/built/#{name}", File.join(work, name))
      FileUtils.mv(File.join(work, name), File.join(HERE, local_name))
    end
  end
end

# Nil if there are images, which may be the user's own. Those beside another architecture's package do not count.
def name_for_images
  return "skiff-images.tar.gz" unless images_for(ARCH)
  name = "skiff-images-#{ARCH}.tar.gz"
  name if beside("skiff_*.deb") && !package_for(ARCH) && !beside(name)
end

# Leaves out hidden files, builds, and the boxes and keys beside a Vagrantfile.
def add_source(tar)
  # The build needs this hidden file, because its compiler flags make the program much smaller.
  cargo_settings = File.join(SOURCE, ".cargo", "config.toml")
  add_file(tar, cargo_settings) if File.file?(cargo_settings)
  Find.find(File.join(SOURCE, "")).each_with_index do |path, index|
    next if index == 0
    directory, name = File.split(path)
    Find.prune if name.start_with?(".") || name == "target"
    Find.prune if name != "Vagrantfile" && directory != SOURCE && File.exist?(File.join(directory, "Vagrantfile"))
    add_file(tar, path) if File.file?(path)
  end
end

def add_file(tar, path)
  tar.add_file_simple(path.delete_prefix("#{SOURCE}/"), 0o644, File.size(path)) { |entry| entry.write(File.binread(path)) }
end
