# Runs the real Vagrant on an exported folder, with the fakes of fakes.rb: no guest and no network.
#
#   ruby vagrant/tests/vagrantfile_test.rb

%w[digest fileutils minitest/autorun open3 tmpdir].each { |library| require library }

class VagrantfileTest < Minitest::Test
  ROOT = File.expand_path("../..", __dir__)
  UBUNTU = "cloud-images.ubuntu.com/jammy/current/jammy-server-cloudimg-amd64-vagrant.box"
  DEBIAN = "cloud.debian.org/images/cloud/bookworm/latest/debian-12-generic-arm64.qcow2"

  def test_virtualbox_downloads_ubuntu_once_for_the_builder_and_all_machines
    serve_box(UBUNTU)
    FileUtils.cp("#{ROOT}/vagrant/builder.rb", @lab)
    write("packaging/provision", "")
    said = vagrant("up")
    assert_equal %w[builder master-1 node-1 node-2], said.scan(/boot: (\S+) from skiff-jammy.*, MAC 02AB/).flatten
    assert_equal 1, said.scan("request: https://#{UBUNTU}").size
  end

  def test_libvirt_makes_a_box_of_debians_cloud_image
    image = write("served/#{DEBIAN}", "")
    system("qemu-img", "create", "-qf", "qcow2", image, "1M", exception: true)
    write("served/#{File.dirname(DEBIAN)}/SHA512SUMS", "#{Digest::SHA512.file(image)}  #{File.basename(image)}\n")
    assert_match "node-2 from skiff-debian-12-generic-arm64", vagrant("up --provider libvirt", SKIFF_ARCH: "arm64")
    assert_equal %w[box.img metadata.json seed.img], Dir["#{@home}/boxes/*/*/libvirt/*"].map { |path| File.basename(path) }.sort
  end

  def test_an_unverified_box_is_refused
    assert_match(/cannot get the checksum.*make box/m, refused("up"))
    File.write(serve_box(UBUNTU), "\0", mode: "a")
    assert_match "does not match its checksum", refused("up")
    write("served/#{File.dirname(UBUNTU)}/SHA256SUMS", "")
    assert_match "SHA256SUMS does not list it", refused("up")
    assert_empty Dir["#{@home}/{boxes,tmp}/*"]
  end

  def test_a_provider_without_a_source_is_led_to_our_box
    [refused("up --provider parallels"), refused("up", SKIFF_ARCH: "arm64")].each do |said|
      assert_match(/no public box.*make box/m, said)
      refute_match "request:", said
    end
  end

  def test_settings_outrank_added_boxes_and_machines_keep_theirs
    add_box("skiff")
    serve_box("mirror.test/my.box")
    assert_match "from skiff-my-", vagrant("up master-1", SKIFF_BOX_URL: "https://mirror.test/my.box")
    assert_match "from https://mirror.test/my.box", vagrant("up node-1", SKIFF_BOX: "https://mirror.test/my.box")
    assert_match(/master-1 from skiff-my-.*node-1 from https.*node-2 from skiff,/m, vagrant("up"))
  end

  def test_an_added_box_is_used_and_existing_machines_need_none
    add_box("skiff", "libvirt")
    add_box("bento/debian-12")
    assert_match "node-2 from bento/debian-12", vagrant("up")
    vagrant("box remove --force bento/debian-12")
    ["up", "destroy --force", "status"].each { |command| refute_match "request:", vagrant(command) }
  end

  def test_numbers_are_remembered_and_cover_existing_machines
    add_box("skiff")
    vagrant("up master-1", MASTERS: "2", NODES: "0")
    assert_equal %w[master-1 master-2], vagrant("up").scan(/boot: (\S+)/).flatten
    File.delete("#{@lab}/.vagrant/skiff-counts.json")
    assert_match(/master-2 +running/, vagrant("status"))
  end

  def test_a_recreated_master_replaces_its_member_through_a_living_one
    add_box("skiff")
    refute_match "member remove", vagrant("up", MASTERS: "3", NODES: "0")
    refute_match "member remove", vagrant("provision")
    vagrant("destroy --force master-1")
    said = vagrant("up")
    assert_match "master-2 runs: member remove 1", said
    assert_match "master-1 runs: provision server --join https://192.168.56.12:6443 ", said
    vagrant("destroy --force master-3")
    assert_match "master-1 runs: member remove 3", vagrant("up")
  end

  def test_each_join_gets_a_token_that_expires
    add_box("skiff")
    assert_match "finds no running master", refused("up node-1", MASTERS: "2", NODES: "1")
    said = vagrant("up")
    assert_match(/token create --ttl 1h --master$.*master-2 has SKIFF_TOKEN=skiff1.*node-1 has SKIFF_TOKEN=skiff1/m, said)
    write("vagrant/.vagrant/skiff-keys.json", '{"node": "aaaaaa.0", "master": "bbbbbb.0"}')
    said = vagrant("provision")
    assert_match(/master-1 has token delete aaaaaa.*node-1 has SKIFF_TOKEN/m, said)
    refute_match "--ttl 1h --master", said
    vagrant("halt master-1 master-2")
    refute_match "SKIFF_TOKEN", vagrant("provision node-1")
  end

  def test_no_second_cluster_is_founded_beside_running_halted_or_unlisted_members
    add_box("skiff")
    # Machines that have joined nothing are no obstacle.
    vagrant("up --no-provision", MASTERS: "2")
    vagrant("provision")
    vagrant("halt master-2")
    vagrant("destroy --force master-1")
    assert_match "no second cluster beside that of master-2, node-1, node-2.", refused("up", NODES: "1")
    vagrant("destroy --force")
    assert_match "master-1 runs: provision server --node-ip", vagrant("up")
  end

  def test_the_users_entries_in_the_kubeconfig_stay
    add_box("skiff")
    file = write("vagrant/kubeconfig", <<~YAML)
      users: [{name: work, user: {token: mine}}, {name: skiff-admin, user: {token: stale}}]
      contexts: [{name: skiff, context: {namespace: shop}}]
      current-context: work
    YAML
    vagrant("up master-1")
    assert_match(/token: mine.*token: fresh.*namespace: shop.*current-context: work.*192.168.56.11/m, File.read(file))
    File.write(file, "users: [")
    assert_match "is no kubeconfig", vagrant("up master-1")
    assert_equal "users: [", File.read(file)
  end

  def test_manifests_are_applied_until_that_succeeds_and_again_to_a_new_cluster
    add_box("skiff")
    write("vagrant/manifests/app.yaml", "")
    assert_match "skiffctl apply", vagrant("up", succeeds: false, NODES: "0", FAKE_FAILURE: "1")
    assert_match "skiffctl apply", vagrant("up")
    refute_match "skiffctl apply", vagrant("provision")
    vagrant("destroy --force")
    assert_match "skiffctl apply", vagrant("up")
  end

  def test_only_new_and_changed_manifests_are_applied_again
    add_box("skiff")
    %w[a.yaml b.json].each { |name| write("vagrant/manifests/#{name}", "1") }
    assert_match(/apply a.yaml b.json$/, vagrant("up", NODES: "0"))
    write("vagrant/manifests/b.json", "2")
    write("vagrant/manifests/my web.yml", "1")
    assert_match(/apply b.json my web.yml$/, vagrant("provision"))
    write("vagrant/manifests/README.md", "")
    File.delete("#{@lab}/manifests/a.yaml")
    refute_match "skiffctl apply", vagrant("provision")
    write("vagrant/manifests/a.yaml", "1")
    refute_match "skiffctl apply", vagrant("provision")
  end

  def test_a_lab_without_checksums_counts_its_last_upload_as_applied
    add_box("skiff")
    write("vagrant/manifests/a.yaml", "1")
    vagrant("up", NODES: "0")
    make_lab_older
    write("vagrant/manifests/b.yaml", "1")
    assert_match(/apply b.yaml$/, vagrant("provision"))
  end

  def test_a_lab_without_checksums_and_upload_keeps_its_existing_objects
    add_box("skiff")
    vagrant("up", NODES: "0")
    make_lab_older
    write("vagrant/manifests/a.yaml", "exists")
    write("vagrant/manifests/b.yaml", "1")
    vagrant("provision", succeeds: false, FAKE_FAILURE: "1")
    assert_match(/apply b.yaml$/, vagrant("provision"))
  end

  def test_the_newest_package_is_installed_and_at_equal_times_the_highest_version
    add_box("skiff")
    packages = %w[0.1.0 0.1.4 0.1.10].map { |version| write("vagrant/skiff_#{version}_amd64.deb", version) }
    FileUtils.touch(packages, mtime: Time.at(1000))
    vagrant("up", NODES: "0")
    assert_equal "0.1.10", File.read(uploaded_package)
    FileUtils.touch(packages.first)
    vagrant("provision")
    assert_equal "0.1.0", File.read(uploaded_package)
  end

  def test_plain_up_goes_on_with_a_failed_build_beside_an_older_package
    make_checkout
    vagrant("up builder", succeeds: false, NODES: "0", FAKE_FAILURE: "1")
    said = vagrant("up")
    %w[examples/guestbook/app.yaml packaging/NOTICES scripts/build-images].each { |path| assert_match(/builds:.* #{path}/, said) }
    assert_empty File.read(uploaded_package)
    refute_match "builder", vagrant("status")
  end

  def test_the_builder_gets_cargos_settings_but_no_other_hidden_file
    make_checkout
    %w[.cargo/config.toml .cargo/credentials.toml .env].each { |path| write(path, "") }
    files = vagrant("up builder", NODES: "0")[/builds: (.*)/, 1].split
    assert_equal [".cargo/config.toml"], files.grep(/\A\./)
  end

  def test_a_kept_builder_starts_only_on_request_and_delivers_only_its_last_package
    make_checkout
    vagrant("up builder", NODES: "0", SKIFF_KEEP_BUILDER: "1", FAKE_VERSION: "0.1.9")
    refute_match "builder", vagrant("up")
    assert_match(/builder +poweroff/, vagrant("status"))
    File.delete("#{@lab}/skiff_0.1.9_amd64.deb")
    vagrant("up builder", SKIFF_KEEP_BUILDER: "1", FAKE_VERSION: "0.1.10")
    assert_equal %w[skiff_0.1.0_amd64.deb skiff_0.1.10_amd64.deb], Dir.glob("*.deb", base: @lab).sort
    vagrant("destroy --force")
    assert_empty Dir["#{@lab}/.vagrant/machines/*/*/id"]
  end

  def test_the_builder_fits_the_host
    make_checkout
    { [1, 4] => [1, 4096], [4, 16] => [4, 8192], [32, 64] => [8, 21_600], [4, nil] => [4, 4096] }.each do |host, (cpus, memory_mb)|
      said = vagrant("up builder", FAKE_HOST: host.join(" "))
      assert_match "builder has --memory #{memory_mb} --cpus #{cpus}", said
    end
    assert_match "builder has --memory 6000 --cpus 3", vagrant("up builder", SKIFF_BUILD_MEMORY: "6000", SKIFF_BUILD_CPUS: "3")
    assert_match "SKIFF_BUILD_CPUS is \"0\"", refused("up builder", SKIFF_BUILD_CPUS: "0")
  end

  def run
    Dir.mktmpdir do |home|
      @home, @lab = home, "#{home}/vagrant"
      { "vagrant/tests/fakes.rb" => "Vagrantfile", "vagrant/Vagrantfile" => nil, "vagrant/provision" => nil }
        .each { |from, to| write(to || from, File.read("#{ROOT}/#{from}")) }
      super
    end
  end

  private

  def vagrant(command, succeeds: true, **settings)
    env = { PATH: ENV["PATH"], HOME: @home, VAGRANT_HOME: @home, VAGRANT_CHECKPOINT_DISABLE: "1", LC_ALL: "C.UTF-8",
            VAGRANT_DEFAULT_PROVIDER: "virtualbox", VAGRANT_NO_PLUGINS: "1", SKIFF_ARCH: "amd64", **settings }
    said, status = Open3.capture2e(env.transform_keys(&:to_s), "vagrant", *command.split, chdir: @lab, unsetenv_others: true)
    assert_equal succeeds, status.success?, said
    said
  end

  def refused(command, **settings)
    vagrant(command, succeeds: false, **settings).tap { |said| refute_match "runs: provision", said }
  end

  def write(name, text)
    path = File.join(@home, name)
    FileUtils.mkdir_p(File.dirname(path))
    File.write(path, text)
    path
  end

  # Makes the folder part of a checkout, with an older package and a box that has Skiff.
  def make_checkout
    add_box("skiff")
    FileUtils.cp("#{ROOT}/vagrant/builder.rb", @lab)
    %w[examples/guestbook/app.yaml packaging/NOTICES packaging/provision scripts/build-images].each { |path| write(path, "") }
    write("vagrant/skiff_0.1.0_amd64.deb", "old")
  end

  # Removes the guest's files that Skiff 0.1.4 did not write.
  def make_lab_older
    %w[skiff.manifests manifests-mark].each { |name| File.delete(Dir["#{@lab}/.vagrant/**/#{name}"].fetch(0)) }
  end

  def uploaded_package
    "#{@lab}/.vagrant/machines/master-1/virtualbox/disk/var/tmp/skiff/skiff_0_amd64.deb"
  end

  def add_box(name, provider = "virtualbox")
    architecture = "amd64/" if name.include?("/") && !vagrant("--version").include?(" 2.3.")
    write("boxes/#{name.sub("/", "-VAGRANTSLASH-")}/0/#{architecture}#{provider}/metadata.json", %({"provider": "#{provider}"}))
  end

  # Serves a box for VirtualBox, with checksums in Ubuntu's format.
  def serve_box(path)
    write("box/box.ovf", "")
    write("box/Vagrantfile", 'Vagrant.configure("2") { |config| config.vm.base_mac = "02AB" }')
    box = write("served/#{path}", "")
    system("tar", "-C", "#{@home}/box", "-cf", box, ".", exception: true)
    name = File.basename(path)
    write("served/#{File.dirname(path)}/SHA256SUMS", "#{"0" * 64} *#{name}.manifest\n#{Digest::SHA256.file(box)} *#{name}\n")
    box
  end
end
