# The machine `builder`: it builds the package and the example images from the checkout,
# leaves them beside the Vagrantfile, and is destroyed. The compiler needs far more memory
# than the cluster's machines have. Loaded by the Vagrantfile, whose functions it uses.

%w[find rubygems/package tmpdir zlib].each { |library| require library }

def build_requested?
  ARGV.include?("builder")
end

def build_needed?
  return false if package_for(ARCH)
  return true if setting("SKIFF_SOURCE")
  # A provisioned master shows that the box has Skiff.
  BOX != "skiff" && !program_for(ARCH) && !beside(".vagrant/machines/#{machines.first["name"]}/*/action_provision")
end

def define_builder(config)
  # Commands such as `vagrant ssh-config` fail over a machine that is defined but not created.
  return unless build_needed? || build_requested? || beside(".vagrant/machines/builder/*/id")
  config.vm.define("builder", autostart: build_needed?) do |vm|
    set_size(vm, Integer(setting("SKIFF_BUILD_MEMORY", "4096")), 2)
    vm.trigger.after(:up) do |trigger|
      trigger.info = "Building Skiff and the example images, once; this takes a while"
      trigger.ruby do |_, guest|
        build_on(guest) if build_requested? || setting("SKIFF_SOURCE") || !guest.communicate.test("command -v skiff")
        guest.action(:destroy, force_confirm_destroy: true, lock: false)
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
  Find.find(File.join(SOURCE, "")).each_with_index do |path, index|
    next if index == 0
    directory, name = File.split(path)
    Find.prune if name.start_with?(".") || name == "target"
    Find.prune if name != "Vagrantfile" && directory != SOURCE && File.exist?(File.join(directory, "Vagrantfile"))
    next unless File.file?(path)
    tar.add_file_simple(path.delete_prefix("#{SOURCE}/"), 0o644, File.size(path)) { |entry| entry.write(File.binread(path)) }
  end
end
